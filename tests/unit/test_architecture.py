"""The source keeps the conventions of CONTRIBUTING.md, and docs/architecture.md describes it."""

import ast
import collections
import configparser
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/architecture.md").read_text()
CONTRACTS = configparser.ConfigParser()
CONTRACTS.read(ROOT / ".importlinter")


def test_the_page_lists_every_package_in_the_order_of_the_import_contract():
    names = re.findall(r"\w+", CONTRACTS["importlinter:contract:parts"]["layers"])
    packages = [name for name in names if (ROOT / "kvtierd" / name).is_dir()]
    assert re.findall(r"^\| `kvtierd/(\w+)/` \|", PAGE, re.MULTILINE) == packages


def test_every_path_on_the_page_and_the_design_pages_exists():
    text = PAGE + "".join(page.read_text() for page in ROOT.glob("docs/design/*.md"))
    paths = re.findall(r"`((?:kvtierd|tests|bench|proto|plugins)/[\w./-]*)`", text)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_a_class_name_means_one_thing():
    modules = collections.defaultdict(list)
    for file in (ROOT / "kvtierd").rglob("*.py"):
        if "_pb2" not in file.name:
            for name in re.findall(r"^class ([A-Z]\w*)", file.read_text(), re.MULTILINE):
                modules[name].append(str(file.relative_to(ROOT)))
    modules["Problem"].remove("kvtierd/testing/checks.py")  # the conformance kit's is a released name
    assert {name: files for name, files in modules.items() if len(files) > 1} == {}


@pytest.mark.slow
def test_every_module_that_calls_itself_pure_is_in_the_contract():
    contract = CONTRACTS["importlinter:contract:pure"]
    covered = tuple(f"{name}." for name in contract["source_modules"].split())
    says_pure = re.compile(r"\b(Pure|PURE)\b")
    pure = []
    for file in (ROOT / "kvtierd").rglob("*.py"):
        source = file.read_text()
        if says_pure.search(source) and says_pure.search(ast.get_docstring(ast.parse(source)) or ""):
            pure.append(".".join(file.relative_to(ROOT).parts))
    assert pure
    assert [name for name in pure if not name.startswith(covered)] == []


@pytest.mark.slow
def test_nothing_is_imported_from_a_test_file():
    imports = re.compile(r"^\s*(from|import) (tests\.[\w. ,]*)?\btest_\w+", re.MULTILINE)
    files = [file for top in ("tests", "plugins", "bench") for file in (ROOT / top).rglob("*.py")]
    assert [file for file in files if imports.search(file.read_text())] == []


def test_make_help_lists_every_target():
    targets = re.findall(r"^([a-z][\w-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    text = subprocess.run(["make", "help"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert re.findall(r"^  (\S+) ", text, re.MULTILINE) == targets
