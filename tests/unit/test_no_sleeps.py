"""Unit tests do not sleep in real time: they use virtual time, an event or ``waiting``.

Where the passing of real time is what a test is about, the line says why: ``# real time: <reason>``.
"""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = [ROOT / "tests/unit", ROOT / "tests/sim", *ROOT.glob("plugins/*/tests")]
# Helpers that unit tests use on virtual time only.
VIRTUAL_HELPERS = {"coordinator_suite.py", "fake_etcd.py", "fake_network.py"}
VIRTUAL_MODULE = re.compile(
    r"^(pytestmark = .*virtual_time|from tests.support.virtual_time import .*run_virtually)", re.MULTILINE
)


def real_sleeps(source, *, virtual=False):
    """The numbers of the lines that sleep in real time and give no reason."""
    lines = source.splitlines()

    def visit(node, virtual):
        virtual = virtual or any(
            "virtual_time" in ast.unparse(d) for d in getattr(node, "decorator_list", ())
        )
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "sleep":
            name = ast.unparse(node.func)
            real = name == "time.sleep" or (name == "asyncio.sleep" and not virtual)
            if (
                real
                and ast.unparse(node) != f"{name}(0)"
                and "# real time: " not in lines[node.end_lineno - 1]
            ):
                yield node.lineno
        for child in ast.iter_child_nodes(node):
            yield from visit(child, virtual)

    return list(visit(ast.parse(source), virtual or bool(VIRTUAL_MODULE.search(source))))


@pytest.mark.slow
def test_no_unit_test_sleeps_in_real_time():
    found = [
        f"{path.relative_to(ROOT)}:{line}"
        for folder in FOLDERS
        for path in folder.rglob("*.py")
        if "sleep(" in (source := path.read_text())
        for line in real_sleeps(source, virtual=path.name in VIRTUAL_HELPERS)
    ]
    assert not found, f"{found}\n{__doc__}"


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("time.sleep(1)\nasyncio.sleep(pause)", [1, 2]),
        ("asyncio.sleep(0)\nclock.sleep(1)\ntime.sleep(1)  # real time: a reason", []),
        ("pytestmark = usefixtures('virtual_time')\nasyncio.sleep(1)\ntime.sleep(1)", [3]),
        ("@usefixtures('virtual_time')\ndef a(): asyncio.sleep(1)\ndef b(): asyncio.sleep(1)", [3]),
    ],
)
def test_what_counts_as_a_real_sleep(source, lines):
    assert real_sleeps(source) == lines
