"""The source keeps the conventions of CONTRIBUTING.md, and docs/architecture.md describes it."""

import collections
import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/architecture.md").read_text()


def test_the_page_lists_every_package_in_the_order_of_the_import_contract():
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    layers = next(c["layers"] for c in contracts if c.get("containers") == ["kvtierd"])
    names = [name for layer in layers for name in layer.split(" | ")]
    packages = [name for name in names if (ROOT / "kvtierd" / name).is_dir()]
    assert re.findall(r"^\| `kvtierd/(\w+)/` \|", PAGE, re.MULTILINE) == packages


def test_every_path_on_the_page_exists():
    paths = re.findall(r"`((?:kvtierd|tests|bench|proto|plugins)/[\w./-]*)`", PAGE)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_a_class_name_means_one_thing():
    modules = collections.defaultdict(list)
    for file in (ROOT / "kvtierd").rglob("*.py"):
        if "_pb2" not in file.name:
            for name in re.findall(r"^class ([A-Z]\w*)", file.read_text(), re.MULTILINE):
                modules[name].append(str(file.relative_to(ROOT)))
    assert {name: files for name, files in modules.items() if len(files) > 1} == {}
