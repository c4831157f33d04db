"""The quick start's image gets the MemCache that the packages bring and the tests run."""

import re
from pathlib import Path

from tests.support.interpreters import memcache_distribution

PAGE = Path(__file__).parents[3] / "docs" / "quickstart.md"


def test_the_image_gets_the_tested_memcache_whatever_it_had():
    (recipe,) = re.findall(r"\\nRUN (.*?)\\n", PAGE.read_text())
    pins = [
        f"{name}=={memcache_distribution(name).version}" for name in ("memcache-hybrid", "memfabric-hybrid")
    ]
    # Without --force-reinstall, pip keeps a nightly build that has the same number.
    assert recipe.split() == ["pip", "install", "--force-reinstall", "--no-deps", *pins]
