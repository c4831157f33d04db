"""Imports the optional dependencies of the workload tools, with an install hint if one is missing."""

import importlib
import importlib.util
from collections.abc import Sequence
from typing import Any

from kvtierd.base.extras import install_hint
from kvtierd.errors import WorkloadError

COMPARISON_MODULES = ("matplotlib", "orjson")


def import_optional(module: str, purpose: str) -> Any:
    """Imports and returns an optional module.

    Args:
        module: Its dotted name, for example ``orjson``.
        purpose: Completes the phrase "is needed to", for example ``read datasets``.

    Raises:
        WorkloadError: ``workload.missing-package``.
    """
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise WorkloadError(
            f"the Python package {module.partition('.')[0]} is needed to {purpose}",
            why=str(error),
            hint=install_hint("workload"),
            code="workload.missing-package",
        ) from None


def can_compare() -> bool:
    """Returns whether the libraries of the demo's comparison are installed."""
    return not _find_missing(COMPARISON_MODULES)


def check_demo_packages(plugin: str, *, comparison: bool) -> None:
    """Raises one error that names all packages that the demo lacks, if any.

    Args:
        plugin: Which of kvtierd's own plugins the demo uses, such as ``refengine``; empty for none.
        comparison: Whether the demo ends with a comparison and its plots.

    Raises:
        WorkloadError: ``workload.missing-package``.
    """
    missing_plugins = _find_missing([f"kvtierd_{plugin}"] if plugin else [])
    missing_libraries = _find_missing(COMPARISON_MODULES if comparison else [])
    if missing := [*missing_plugins, *missing_libraries]:
        extras = ["workload"] if missing_libraries else []
        raise WorkloadError(
            f"the demo needs Python packages that are not installed: {', '.join(missing)}",
            why="they are optional, since the daemon runs without them",
            hint=install_hint(*extras, plugin=plugin if missing_plugins else ""),
            code="workload.missing-package",
        )


def _find_missing(modules: Sequence[str]) -> list[str]:
    return [name for name in modules if importlib.util.find_spec(name) is None]
