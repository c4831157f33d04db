"""The quick start's recipe for the image, run by a shell with a stand-in for pip."""

import re
import subprocess
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[3] / "docs" / "quickstart.md"
# pip show fails for a package that is not installed.
PIP = 'pip() { if [ "$1" = show ]; then [ "$2" = "$INSTALLED" ]; else echo "$*"; fi; }'


@pytest.mark.parametrize(
    ("installed", "changes"), [("memcache-hybrid", ""), ("", "install memcache-hybrid==1.3.0\n")]
)
def test_memcache_is_installed_only_where_it_is_missing(installed, changes):
    (recipe,) = re.findall(r"\\nRUN (.*?)\\n", PAGE.read_text())
    argv = ["/bin/sh", "-c", f"{PIP}; {recipe}"]
    assert subprocess.check_output(argv, env={"INSTALLED": installed}, text=True) == changes
