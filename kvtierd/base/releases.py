"""The floor: a live upgrade spans one release, and an older program is refused. Pure.

``docs/design/upgrades.md`` says who asks. The packages' scripts carry this file's text, so it imports only ``problems``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from kvtierd.base.problems import Problem, ProblemKind

PREVIOUS_RELEASE = "0.7.0"
TOO_OLD = ProblemKind(
    "upgrade.too-old", "A program runs a release that this one cannot work with.", is_cluster_wide=True
)
_STEP = (
    f"run {PREVIOUS_RELEASE} on all hosts first, and under it restart each older endpoint, engine and gateway (that one"
    " with stop and start); or run kvtierctl stop --all while the old kvtierd runs, install, and run kvtierctl start --all"
)


def judge_releases(versions: Mapping[str, str]) -> Problem | None:
    """Returns the refusal of the programs that are too old, given their versions by name; else ``None``.

    A version that cannot be read is not refused.
    """
    too_old = {name: version for name, version in versions.items() if _is_too_old(version)}
    if not too_old:
        return None
    return TOO_OLD(
        f"a live upgrade needs kvtierd {PREVIOUS_RELEASE} or later",
        cause=", ".join(f"{name} runs {version}" for name, version in too_old.items()),
        hint=_STEP,
        subject=", ".join(too_old),
    )


def _is_too_old(version: str) -> bool:
    numbers = _parse_version(version)
    return bool(numbers) and numbers < _parse_version(PREVIOUS_RELEASE)


def _parse_version(version: str) -> tuple[int, ...]:
    """Returns the three numbers with which the text begins; empty if it does not."""
    match = re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", version)
    return tuple(map(int, match.groups())) if match else ()
