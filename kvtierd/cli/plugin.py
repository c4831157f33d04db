"""kvtierctl plugin new: generate the skeleton of an engine plugin."""

import shlex
from pathlib import Path
from typing import Annotated

import typer

from kvtierd.cli.common import JsonOption, print_json, print_text

plugin_app = typer.Typer(help="Write engine plugins.", no_args_is_help=True)


@plugin_app.callback()
def _group_callback() -> None:
    """Write engine plugins."""


@plugin_app.command()
def new(
    name: Annotated[str, typer.Argument(help="Name of the engine driver, like my-engine.")],
    dest: Annotated[
        Path | None,
        typer.Option(
            "--output", "--dest", metavar="DIR", help="Directory to create; default: kvtierd-NAME here."
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Write a working engine plugin to start from. Its tests pass as written: pytest DIR.

    JSON: name, directory, files (relative to it).
    """
    from kvtierd.base.extras import pip_command
    from kvtierd.testing.new_plugin import write_skeleton

    directory = (dest or Path(f"kvtierd-{name}")).absolute()
    files = write_skeleton(name, directory)
    if as_json:
        print_json({"name": name, "directory": str(directory), "files": [str(f) for f in files]})
        return
    print_text(*(str(directory / file) for file in files))
    here = Path.cwd()
    shown = directory.relative_to(here) if directory.is_relative_to(here) else directory
    project = str(shown) if shown.is_absolute() else f"./{shown}"  # pip looks a bare name up in the index
    print_text("", f"test it:    pytest {shlex.quote(str(shown))}")
    print_text(f"install it: {pip_command(project)}")
