"""Every kvtierctl command that a message, a docstring or a page names exists, with its options."""

import ast
import re
from pathlib import Path

import pytest
import typer

from kvtierd.cli.app import app

ROOT = Path(__file__).parents[3]
COMMAND = re.compile(r"kvtierctl ([a-z][a-z0-9-]*)(?: ([a-z][a-z-]*))?((?: --[a-z][a-z-]*(?: [A-Z]+\b)?)*)")
# Words that follow the program's name in a sentence.
PROSE = {
    "and", "asks", "calls", "can", "cannot", "does", "exits", "from", "has", "imports", "instead", "is", "lacks",
    "makes", "needs", "only", "or", "plans", "prints", "reads", "shows", "take", "tell", "uses", "validates", "warns",
    "ends", "waits", "whose", "with", "would",
}  # fmt: skip


def texts():
    for file in [*ROOT.glob("kvtierd/**/*.py"), *ROOT.glob("plugins/*/src/**/*.py")]:
        if "kvtierctl " in (source := file.read_text()):
            nodes = ast.walk(ast.parse(source))
            yield from (
                (file, n.value) for n in nodes if isinstance(n, ast.Constant) and isinstance(n.value, str)
            )
    yield from ((file, file.read_text()) for file in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")])


def unknown_part(root, verb, word, options):
    command = root.commands.get(verb)
    if command is None:
        return "" if verb in PROSE else verb
    if word and word not in PROSE and hasattr(command, "commands"):
        command = command.commands.get(word)
        if command is None:
            return word
    known = {"--help", *(name for param in command.params for name in (*param.opts, *param.secondary_opts))}
    return " ".join(set(re.findall(r"--\S+", options)) - known)


@pytest.mark.slow
def test_named_commands_exist():
    root = typer.main.get_command(app)
    named = [(file, match) for file, text in texts() for match in COMMAND.finditer(text)]
    assert len(named) > 500
    assert unknown_part(root, "voters", "add", "") == "add"
    assert not {f"{file.name}: {match[0]}" for file, match in named if unknown_part(root, *match.groups())}
