"""docs/settings.md is what the settings model generates."""

import os
from pathlib import Path

from kvpack.settings_page import render

PAGE = Path(__file__).parents[3] / "docs" / "settings.md"


def test_the_page_is_up_to_date():
    if os.environ.get("UPDATE_GOLDENS") == "1":
        PAGE.write_text(render())
    assert PAGE.read_text() == render(), "UPDATE_GOLDENS=1 rewrites the page"
