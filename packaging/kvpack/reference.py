"""Generates docs/kvtierctl.md from the same description of the verbs as kvtierctl(1)."""

import re
import textwrap
from collections.abc import Sequence

from kvpack import verbs
from kvpack.man import ENVIRONMENT
from kvtierd.cli.app import GROUPS

COMMON_OPTIONS = ("--settings", "--socket", "--json")


def render() -> str:
    """Returns docs/kvtierctl.md as Markdown."""
    every = verbs.list_verbs()
    as_json = next(p for v in every for p in v.params if p.opts == ("--json",))
    blocks = [
        "# kvtierctl",
        "<!-- Generated from the code: UPDATE_GOLDENS=1 pytest tests/unit/packaging/test_manual.py -->",
        _render_paragraph(verbs.program_help()),
        _render_parameter_table((*verbs.global_params(), as_json, verbs.HELP)),
        _render_paragraph(
            "`--settings` and `--socket` also work before the verb. Where an option has two long names, prefer the"
            " first. Output to a pipe or a file is not wrapped unless `COLUMNS` is set. The packages install"
            " completion for bash and zsh; elsewhere, run `kvtierctl --install-completion`."
        ),
        "\n".join(["| variable | meaning |", "|---|---|", *(f"| `{n}` | {t} |" for n, t in ENVIRONMENT)]),
    ]
    for heading, names in GROUPS.items():
        blocks.append(f"## {heading}")
        for verb in (v for v in every if v.words[0] in names):
            own = [p for p in verb.params if p.opts[0] not in COMMON_OPTIONS]
            common = [f"[{p.opts[0]} {p.metavar}".strip() + "]" for p in verb.params if p not in own]
            blocks += [f"### {' '.join(verb.words)}", f"`{' '.join((verbs.PROGRAM, verb.usage, *common))}`"]
            first_paragraph, *details = map(_render_paragraph, verb.help.split("\n\n"))
            examples = "\n".join(["```sh", *verb.example_lines, "```"])
            blocks += [first_paragraph, examples, *details]
            blocks += [_render_parameter_table(own)] if own else []
    return "\n\n".join(blocks) + "\n"


def _escape_markdown(text: str) -> str:
    """Returns the text on one line, with only ``<``, ``*``, ``|`` and backslashes escaped."""
    return re.sub(r"([<*|\\])", r"\\\1", " ".join(text.split()))


def _render_paragraph(text: str) -> str:
    return textwrap.fill(_escape_markdown(text), 130, break_on_hyphens=False, break_long_words=False)


def _render_parameter_table(params: Sequence[verbs.Param]) -> str:
    rows = ["| parameter | meaning |", "|---|---|"]
    for param in params:
        name = f"{', '.join(param.opts)} {param.metavar}" if param.is_option else param.metavar
        rows.append(f"| `{_escape_markdown(name)}` | {_escape_markdown(param.description)} |")
    return "\n".join(rows)
