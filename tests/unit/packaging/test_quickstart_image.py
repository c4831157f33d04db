"""The quick start's image gets the MemCache that the packages bring and the tests run."""

import re
from importlib.metadata import version
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[3] / "docs" / "quickstart.md"


@pytest.mark.memcache_wheel
def test_the_image_gets_the_tested_memcache_whatever_it_had():
    (recipe,) = re.findall(r"\\nRUN (.*?)\\n", PAGE.read_text())
    pins = [f"{name}=={version(name)}" for name in ("memcache-hybrid", "memfabric-hybrid")]
    # Without --force-reinstall, pip keeps a nightly build that has the same number.
    assert recipe.split() == ["pip", "install", "--force-reinstall", "--no-deps", *pins]
