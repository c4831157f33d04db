"""Everything that kvtierd offers to operators, scripts, plugins and other programs, read from what is installed.

``python -m tests.compat.record`` prints the part that the user docs show, as the record of a release. See README.md.
"""

import asyncio
import json
import tempfile
from pathlib import Path
from typing import Any

from kvtierd.plan.engine import API_VERSION, OLDEST_API_VERSION
from kvtierd.testing.checks import CHECKS
from tests.compat.commands import kvtierctl_options, kvtierd_options
from tests.compat.grpc_names import grpc_names
from tests.compat.matched_words import codes_and_variables, entry_points, pytest_options
from tests.compat.printed import doctor_checks, exit_codes, printed
from tests.compat.python_api import python_api
from tests.compat.served import exporter, reference_engine
from tests.compat.settings_keys import settings_keys
from tests.compat.shown import keep_shown, read_user_docs

CHECKOUT = Path(__file__).parents[2]
(RECORD,) = Path(__file__).with_name("released").glob("*.json")  # named after the previous release
LINE = 118


def surface() -> dict[str, Any]:
    """By kind of user, then by name."""
    with tempfile.TemporaryDirectory() as directory:
        found = {
            "kvtierctl": kvtierctl_options(),
            "kvtierctl --json": printed(Path(directory)),
            "kvtierctl exits": exit_codes(Path(directory)),
            "kvtierd": kvtierd_options(),
            "settings": settings_keys(),
            "exporter": asyncio.run(exporter()),
            "reference engine": asyncio.run(reference_engine()),
            "gRPC": grpc_names(),
            "Python": python_api(),
            "plugins of API version": {"min": OLDEST_API_VERSION, "max": API_VERSION},
            "conformance rules": sorted(rule.name for rule in CHECKS),
            "entry points": entry_points(),
            "pytest": pytest_options(),
            "doctor": doctor_checks(),
            **codes_and_variables(),
        }
    return _without_nothing(found)


def _without_nothing(value: Any) -> Any:
    """``None`` and ``False`` are what is not said."""
    if isinstance(value, dict):
        return {n: _without_nothing(one) for n, one in value.items() if one is not None and one is not False}
    return value


def as_text(value: Any, indent: str = "") -> str:
    """Sorted JSON; what fits on a line stands on one."""
    line = json.dumps(value, sort_keys=True, ensure_ascii=False)
    if len(indent) + len(line) <= LINE or not isinstance(value, dict | list):
        return line
    if isinstance(value, list):
        return "[\n" + ",\n".join(f"{indent} {as_text(one, indent + ' ')}" for one in value) + f"\n{indent}]"
    lines = (
        f"{indent} {json.dumps(name)}: {as_text(one, indent + ' ')}" for name, one in sorted(value.items())
    )
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


if __name__ == "__main__":
    print(as_text(keep_shown(surface(), read_user_docs(CHECKOUT))))
