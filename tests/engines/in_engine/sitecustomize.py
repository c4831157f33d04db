"""On an engine's PYTHONPATH, shortens its start and lets a test look into it.

``LAB_FORK=1`` forks the engine's processes, each of which would otherwise import the engine again.
``LAB_HOOKS`` names the directory through which a test talks with ``lab_hooks``.
``LAB_BROKEN_MODULE`` names a module whose import fails.
``LAB_MISSING_NAME`` names a method that its class is to lack. It needs ``LAB_HOOKS``.
"""

import gc
import multiprocessing.context
import os
import sys

# Imports make many objects that all stay. With the default of 700, looking for garbage takes a seventh of their time.
gc.set_threshold(200_000)
os.environ.setdefault("SGLANG_EXTERNAL_MODEL_PACKAGE", "sglang_models")

if os.environ.get("LAB_FORK") == "1":
    multiprocessing.context._concrete_contexts["spawn"] = multiprocessing.get_context("fork")

if broken := os.environ.get("LAB_BROKEN_MODULE"):
    sys.modules[broken] = None

if os.environ.get("LAB_HOOKS"):
    import lab_hooks

    lab_hooks.install()

if missing := os.environ.get("LAB_MISSING_NAME"):
    import missing_name

    missing_name.install(missing)
