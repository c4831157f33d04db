"""The samples of output in the manual: blocks after `<!-- sample: NAME -->`, held to what kvtierctl prints."""

import os
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"(?ms)^(<!-- sample: ([\w-]+) -->\n```console\n)(.*?)^```$")
# Ids, times, sizes and rates differ from run to run, and the columns' widths with them.
# The tests' nodes may not change the machine's firewall.
_FILTER_NOTE = re.compile(r"note: every account of this host .*?keeps\s+trying\n?", re.DOTALL)
_FIGURE = re.compile(r"(?<![\w-])\d[\d.:%hms-]*(?: [KMG]?i?B\b| m?s\b)?|(?<= )[-?](?=\s)")


def pages():
    return [*sorted(ROOT.glob("README*.md")), *sorted(ROOT.glob("docs/**/*.md"))]


def wording(text):
    return _FIGURE.sub("N", text).split()


def samples_named(name):
    """Each block of that name, with its page."""
    found = [
        (page, block) for page in pages() for block in BLOCK.finditer(page.read_text()) if block[2] == name
    ]
    assert found, f"no page has the sample {name}"
    return found


def _transcript(command, output):
    output = _FILTER_NOTE.sub("", output)
    return f"$ kvtierctl {command}\n{output.rstrip()}\n"


def write_sample(name, command, output):
    for page, block in samples_named(name):
        page.write_text(page.read_text().replace(block[0], f"{block[1]}{_transcript(command, output)}```"))


def check_sample(name, command, output, *, may_be_longer=False):
    """The manual shows this output, but for its figures. ``UPDATE_GOLDENS=1`` writes it there."""
    if os.environ.get("UPDATE_GOLDENS") == "1":
        write_sample(name, command, output)
    shown = _transcript(command, output)
    for page, block in samples_named(name):
        if may_be_longer:
            words = iter(wording(shown))
            assert all(word in words for word in wording(block[3])), shown
        else:
            assert wording(block[3]) == wording(shown), f"{page.name}: run this test with UPDATE_GOLDENS=1"


def assert_up_to_date(file, text):
    if os.environ.get("UPDATE_GOLDENS") == "1":
        file.write_text(text)
    assert file.read_text() == text, f"UPDATE_GOLDENS=1 rewrites {file.name}"
