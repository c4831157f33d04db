"""Stands in for libraries that an engine imports on its way to its command line and that are not installed here.

Python imports this file by its name. ``STAND_INS`` holds the libraries' names, with commas.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import os
import sys
import types
from collections.abc import Iterator
from typing import Any

NAMES = frozenset(os.environ.get("STAND_INS", "").split(","))


class Anything(type):
    """A class with every attribute, each another such class."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return anything(name)

    def __or__(cls, other: object) -> Any:
        return cls

    __ror__ = __getitem__ = __or__

    def __iter__(cls) -> Iterator[Any]:
        return iter(())


def anything(name: str) -> Any:
    """A class that takes all arguments, and as a decorator gives back what it gets."""
    return Anything(
        name,
        (),
        {
            "__init__": lambda self, *args, **named: None,
            "__call__": lambda self, *args, **named: args[0] if args else self,
            "__class_getitem__": classmethod(lambda cls, key: cls),
        },
    )


class StandIn(types.ModuleType):
    """A module in which everything is found."""

    __version__ = "99.0"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return anything(name)


class Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Finds the stand-ins and their submodules, after all others have found nothing."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> Any:
        """See importlib."""
        is_stand_in = name.partition(".")[0] in NAMES
        return importlib.machinery.ModuleSpec(name, self, is_package=True) if is_stand_in else None

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> types.ModuleType:
        """See importlib."""
        return StandIn(spec.name)

    def exec_module(self, module: types.ModuleType) -> None:
        """torch_npu, which torch loads by itself, gives it a device and a module of this name."""
        if module.__name__ == "torch_npu":
            torch: Any = sys.modules["torch"]
            torch._C._rename_privateuse1_backend("npu")
            torch.npu = StandIn("torch.npu")


sys.meta_path.append(Finder())
