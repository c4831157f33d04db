"""The bundled plugins, and the one that ``kvtierctl plugin new`` writes, import only what any plugin may."""

import re
from pathlib import Path

import pytest

from kvtierd import plugin_api

ROOT = Path(__file__).parents[2]
SOURCES = [*ROOT.glob("plugins/*/src/**/*.py"), *ROOT.glob("kvtierd/testing/skeleton/package/*.tmpl")]
PUBLIC_MODULES = {"kvtierd.plugin_api", "kvtierd.quantities", "kvtierd.testing"}


def imported_modules(text):
    return set(re.findall(r"^ *(?:from|import) (kvtierd\b[\w.]*)", text, re.MULTILINE))


def test_plugins_import_only_public_modules():
    imported = {str(file.relative_to(ROOT)): imported_modules(file.read_text()) for file in SOURCES}
    assert any(imported.values())
    assert {file: names - PUBLIC_MODULES for file, names in imported.items() if names - PUBLIC_MODULES} == {}


def test_the_module_offers_exactly_the_listed_names():
    assert {name for name in vars(plugin_api) if name[0].isalpha()} == set(plugin_api.__all__)


@pytest.mark.parametrize("name", plugin_api.__all__)
def test_each_public_class_and_function_has_a_docstring(name):
    thing = getattr(plugin_api, name)
    assert not getattr(thing, "__module__", "").startswith("kvtierd") or thing.__doc__
