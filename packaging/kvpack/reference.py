"""Generates docs/kvtierctl.md from the same description of the verbs as kvtierctl(1)."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence

from kvpack import verbs
from kvpack.man import ENVIRONMENT
from kvtierd.cli.app import GROUPS

COMMON = ("--settings", "--socket", "--json")


def markdown() -> str:
    """The whole page."""
    every = verbs.verbs()
    as_json = next(p for v in every for p in v.params if p.opts == ("--json",))
    blocks = [
        "# kvtierctl",
        "<!-- Generated from the code: UPDATE_GOLDENS=1 pytest tests/unit/packaging/test_manual.py -->",
        _paragraph(verbs.program_help()),
        _table((*verbs.global_params(), as_json, verbs.HELP)),
        _paragraph(
            "`--settings` and `--socket` also work before the verb. Where an option has two long names, prefer the"
            " first. Output to a pipe or a file is not wrapped unless `COLUMNS` is set. The packages install"
            " completion for bash and zsh; elsewhere, run `kvtierctl --install-completion`."
        ),
        "\n".join(["| variable | meaning |", "|---|---|", *(f"| `{n}` | {t} |" for n, t in ENVIRONMENT)]),
    ]
    for heading, names in GROUPS.items():
        blocks.append(f"## {heading}")
        for verb in (v for v in every if v.words[0] in names):
            own = [p for p in verb.params if p.opts[0] not in COMMON]
            common = [f"[{p.opts[0]} {p.metavar}".strip() + "]" for p in verb.params if p not in own]
            blocks += [f"### {' '.join(verb.words)}", f"`{' '.join((verbs.PROGRAM, verb.usage, *common))}`"]
            blocks += map(_paragraph, verb.help.split("\n\n"))
            blocks += [_table(own)] if own else []
    return "\n\n".join(blocks) + "\n"


def _escape(text: str) -> str:
    return re.sub(r"([<*|\\])", r"\\\1", " ".join(text.split()))


def _paragraph(text: str) -> str:
    return textwrap.fill(_escape(text), 130, break_on_hyphens=False, break_long_words=False)


def _table(params: Sequence[verbs.Param]) -> str:
    rows = ["| parameter | meaning |", "|---|---|"]
    for param in params:
        name = f"{', '.join(param.opts)} {param.metavar}" if param.is_option else param.metavar
        rows.append(f"| `{_escape(name)}` | {_escape(param.description)} |")
    return "\n".join(rows)
