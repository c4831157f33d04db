"""Keeps the daemon's resident memory small. Import it before anything that imports structlog."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import sys
import threading
import types

from kvtierd.base.tasks import sleep_to_tick

TRIM_SECONDS = 30.0
_M_ARENA_MAX = -8


def share_one_heap() -> None:
    """Stops glibc from giving each thread a heap of its own. Call it before threads start."""
    with contextlib.suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


async def keep_heap_trimmed() -> None:
    """Returns freed memory to the kernel, which glibc does by itself only at the top of a heap.

    Only a full collection empties Python's free lists, which grow to megabytes, and an idle process rarely gets to one.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it
    gc.collect()
    gc.freeze()  # later collections skip what the start has loaded
    while True:
        if trim is not None:
            trim(0)
        await sleep_to_tick(TRIM_SECONDS)
        gc.collect()


def _import_without(module: str, *optional: str) -> None:
    """Imports a module as if its optional dependencies were not installed. Others can still import those."""
    hidden = [name for name in optional if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None makes an import fail
    try:
        importlib.import_module(module)
    finally:
        for name in hidden:
            del sys.modules[name]


def _import_on_use(name: str) -> None:
    """Makes ``import name`` give a placeholder, which imports the module when an attribute is read.

    importlib's LazyLoader does not help: in Python 3.11 the import statement itself makes it load.
    """
    placeholder, lock = types.ModuleType(name), threading.Lock()

    def load(attribute: str) -> object:
        if attribute in {"__file__", "__path__"}:  # asked by code that walks sys.modules
            raise AttributeError(attribute)
        with lock:
            if sys.modules.get(name) is placeholder:
                del sys.modules[name]
        return getattr(importlib.import_module(name), attribute)

    vars(placeholder)["__getattr__"] = load
    package, _, child = name.rpartition(".")
    if sys.modules.setdefault(name, placeholder) is placeholder and package:
        setattr(importlib.import_module(package), child, placeholder)


_import_on_use("google.protobuf.internal.python_message")  # for protobuf without its C extension
_import_on_use("xml.etree.ElementTree")  # for D-Bus introspection
_import_on_use("xml.parsers.expat")
_import_on_use("difflib")  # for suggestions after a typing error
_import_without("shutil", "bz2", "lzma")  # for archives
_import_without("zipfile", "bz2", "lzma")
_import_without("structlog", "rich")  # for coloured tracebacks
