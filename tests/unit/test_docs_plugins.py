"""The guide for plugin authors names every hook, optional member and option, and nothing that is gone."""

import inspect
import re
from pathlib import Path

import pytest

import kvtierd.testing
from kvtierd import hookspecs
from kvtierd.plan.engine import API_VERSION, EngineDriver
from kvtierd.plugins import DRIVER_MEMBERS
from kvtierd.testing import pytest_plugin

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/plugins.md").read_text()


def section(title: str) -> str:
    """From the heading with this title to the next of any level."""
    found = re.search(rf"^#+ {re.escape(title)}\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL)
    assert found, f"docs/plugins.md has no section {title}"
    return found[1]


def first_cells(text: str) -> set[str]:
    """The names in the first column of its tables."""
    cells = re.findall(r"^\| (`.+?) \| ", text, re.MULTILINE)
    return {name for cell in cells for name in re.findall(r"`(\w+)[^`]*`", cell)}


def test_kvtierd_asks_for_what_the_protocol_says() -> None:
    methods = {name for name, _ in inspect.getmembers(EngineDriver, inspect.isfunction) if name[0] != "_"}
    assert set(DRIVER_MEMBERS) == methods | set(EngineDriver.__annotations__)


def test_every_required_member_is_documented_and_no_other() -> None:
    assert first_cells(section("Required members")) == set(DRIVER_MEMBERS)


def test_every_hook_is_documented_and_no_other() -> None:
    hooks = {
        name for name, f in inspect.getmembers(hookspecs, inspect.isfunction) if hasattr(f, "kvtierd_spec")
    }
    assert hooks
    assert first_cells(section("Hooks")) == hooks
    assert hookspecs.ENTRY_POINT_GROUP in PAGE


@pytest.mark.slow
def test_every_optional_member_is_one_that_kvtierd_looks_for() -> None:
    source = "".join(file.read_text() for file in (ROOT / "kvtierd").rglob("*.py"))
    documented = first_cells(section("Optional members"))
    assert [name for name in documented if f'"{name}"' not in source] == []
    looked_for = set(re.findall(r'(?:getattr|hasattr|_options)\([\w.]*driver, "(\w+)"', source))
    assert looked_for - set(DRIVER_MEMBERS) <= documented


def test_the_api_version_is_the_current_one() -> None:
    assert f"`api_version = {API_VERSION}`" in PAGE


def test_the_options_of_the_suite_are_documented() -> None:
    options = set(re.findall(r'"(--kvtierd[\w-]*)"', inspect.getsource(pytest_plugin)))
    assert options == set(re.findall(r"--kvtierd[\w-]*", PAGE))


def test_every_public_name_of_the_kit_can_be_had() -> None:
    for name in kvtierd.testing.__all__:
        assert getattr(kvtierd.testing, name).__doc__
    assert dir(kvtierd.testing) == sorted(kvtierd.testing.__all__)
    with pytest.raises(AttributeError):
        _ = kvtierd.testing.no_such_name
