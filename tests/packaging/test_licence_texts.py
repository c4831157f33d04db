"""Every distribution in the built packages has its licence text."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.packaging.built import needs

LIST_FILES = {"deb": ["dpkg-deb", "--contents"], "rpm": ["rpm", "-qlp"]}


@pytest.mark.parametrize("form", LIST_FILES)
def test_every_distribution_in_every_package_has_a_licence_text(dist: Path, form: str) -> None:
    if form == "rpm":
        needs("rpm", "rpm")
    packages = sorted(dist.rglob(f"*.{form}"))
    assert packages
    for package in packages:
        files = subprocess.check_output([*LIST_FILES[form], package], text=True)
        distributions = set(re.findall(r"([^/\s]+)\.dist-info/METADATA", files))
        licensed = set(re.findall(r"([^/\s]+)\.dist-info/\S*(?:LICEN[CS]E|COPYING)", files))
        is_transitional = package.name.startswith("kvtierd-gateway")
        assert distributions or is_transitional, package.name
        assert distributions - licensed == set(), package.name
        assert ("/liburing.so" in files) == ("/LICENSE.liburing" in files), package.name
