"""Writes docs/checks.md from the checks: ``python -m kvtierd.doctor.page > docs/checks.md``."""

import sys
from collections.abc import Sequence

from kvtierd.checks import Check
from kvtierd.doctor.registry import built_in_checks
from kvtierd.doctor.run import doc_anchor

HEAD = """# What doctor checks

<!-- made by: make docs-checks -->

`kvtierctl doctor` checks this host and its settings, hand-written MemCache files (`--conf FILE`) and an engine command
(after `--`). It changes nothing, needs no daemon and finishes within ten seconds.

| Result | Meaning |
|---|---|
| `ok` | Passed, or does not apply to this host. Shown with `--all`. |
| `note` | For information. |
| `unknown` (`?`) | Could not be checked; the reason is given. |
| `warn` | Works now, but is likely to cause trouble. |
| `fail` | Does not work, or gives wrong results. The exit code is 1. |

`--fix-hints` explains why each finding matters and what to do; `--json` has both for every check. `--only` selects a check
or a group (the part before the dot). `--root DIR` checks a recorded host, with command output from `DIR/.commands`.

The command may be a `docker run` line, even one for just a shell. From a file: `kvtierctl doctor -- "$(cat run.sh)"`.
Variables in it are not expanded, and the image is not opened: the engine's version comes from its tag.

A `--conf` file counts as that of a standalone pool process, one per host, if another one for the same MetaService has
`dram.size = 0GB`, or if its name contains `standalone`.

kvtierd also runs a check before it starts a unit of a kind listed under "Blocks". While the check fails, the unit is not
started and `kvtierctl status` shows why. Running units are not affected. [Plugins](plugins.md) can add checks.

| Check | Subject | Expected | Blocks |
|---|---|---|---|
"""


def render_checks_page(checks: Sequence[Check]) -> str:
    """Returns the Markdown of docs/checks.md, with a table row for each check."""
    return HEAD + "".join(map(_render_row, checks))


def _render_row(check: Check) -> str:
    """Returns a check's table row. "Expected" is the first paragraph of the check's docstring."""
    expected = " ".join((check.examine.__doc__ or "").split("\n\n")[0].replace("``", "`").split())
    blocks = ", ".join(sorted(check.blocks))
    return f'| <a id="{doc_anchor(check.id)}"></a>`{check.id}` | {check.title} | {expected} | {blocks} |\n'


if __name__ == "__main__":
    sys.stdout.write(render_checks_page(built_in_checks()))
