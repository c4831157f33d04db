"""Imports the optional dependencies of the workload tools, with an install hint if one is missing."""

from __future__ import annotations

import importlib
import importlib.util
from typing import Any

from kvtierd.base.extras import install_hint
from kvtierd.errors import WorkloadError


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


def check_demo_packages(plugin: str, *, comparison: bool) -> None:
    """Raises one error that names all packages that the demo lacks, if any.

    Args:
        plugin: Which of kvtierd's own plugins the demo uses, such as ``refengine``; empty for none.
        comparison: Whether the demo ends with a comparison and its plots.

    Raises:
        WorkloadError: ``workload.missing-package``.
    """
    modules = ["memcache_hybrid", "memfabric_hybrid"]
    modules += [f"kvtierd_{plugin}"] if plugin else []
    modules += ["matplotlib", "orjson"] if comparison else []
    missing = [name for name in modules if importlib.util.find_spec(name) is None]
    if missing:
        raise WorkloadError(
            f"the demo needs Python packages that are not installed: {', '.join(missing)}",
            why="they are optional, since the daemon runs without them",
            hint=install_hint(
                "memcache", "workload", plugin=plugin if f"kvtierd_{plugin}" in missing else ""
            ),
            code="workload.missing-package",
        )
