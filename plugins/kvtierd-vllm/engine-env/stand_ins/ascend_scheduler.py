"""Gives vLLM the scheduler of vllm-ascend, unchanged, as that package's plugin does on an NPU."""

from __future__ import annotations

import importlib
import importlib.metadata
import importlib.util
import os
import sys
import types


def register() -> None:
    # vllm-ascend compares vLLM's version with "0.23.0", for example, and the build for CPUs has a suffix.
    os.environ.setdefault("VLLM_VERSION", importlib.metadata.version("vllm").partition("+")[0])
    skip_package_init("vllm_ascend.patch")
    skip_package_init("vllm_ascend.patch.platform")  # its other patches need the device
    importlib.import_module("vllm_ascend.patch.platform.patch_balance_schedule")


def skip_package_init(name: str) -> None:
    """Makes a package's modules importable without running its ``__init__.py``."""
    package = types.ModuleType(name)
    package.__path__ = list(importlib.util.find_spec(name).submodule_search_locations)
    sys.modules[name] = package
