"""kvtierctl import: print settings for the engines that run already, or for their start scripts."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.cli.common import JsonOption, print_json, print_raw, print_text
from kvtierd.cli.plan import InventoryOption
from kvtierd.errors import KvtierError

if TYPE_CHECKING:
    from kvtierd.importing.differences import Difference
    from kvtierd.importing.engine import EngineTable
    from kvtierd.importing.found import FoundEngine, StartsEngine
    from kvtierd.importing.result import ImportResult

DEFAULT_OUTPUT = Path("/etc/kvtierd/conf.d/imported.toml")
MAX_SHOWN_CHARS = 100
MAX_UID = 2**32 - 1


def import_engines(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[FILE]...",
            help="Start scripts, systemd units, docker run lines, compose files, or a pool holder's mmc-local.conf;"
            " default: what runs.",
        ),
    ] = None,
    script_arguments: Annotated[
        list[str] | None,
        typer.Option(
            "--args",
            metavar="WORDS",
            help="The arguments of the first FILE, a script, in one pair of quotes; '' for none. Repeat it for a"
            " script that is started several times.",
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", metavar="FILE", help="Write the settings to this new file."),
    ] = None,
    keep_store: Annotated[
        bool,
        typer.Option(
            "--keep-store",
            help="An engine with another store, such as Mooncake's, keeps it and gets no pool.",
        ),
    ] = False,
    inventory: InventoryOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print settings for engines that run here or that FILE starts, and how their commands would change.

    No script is run, and no engine is started or stopped. To check the settings, it runs npu-smi and CANN's set_env.sh,
    and asks each engine's interpreter or image for its packages and options, as the engine's user and without a card.
    With --inventory it runs none of these. An engine from another user's file runs as that user.

    With --output, secrets go into files of mode 0600 beside it. Exit 1 when something cannot be known, or the plan is
    refused. JSON: settings (TOML), written, remarks, refusals [{code, message, hint}],
    engines [{name, source, remarks, differences [{kind, name, old, new, reason}]}]. Secrets are ***.
    """
    from kvtierd.base.secrets.redact import Redactor, secrets_in
    from kvtierd.importing.toml_text import toml_text

    result = _import(
        files or (),
        script_arguments or (),
        (output or DEFAULT_OUTPUT).absolute(),
        inventory,
        keep_store=keep_store,
    )
    text = toml_text(result.tables)
    written = _write(output.absolute(), text, result) if output else []
    redact = Redactor(s for e in result.engines for s in secrets_in((e.found.argv, dict(e.found.env))))
    refusals = result.plan.refusals if result.has_npus else ()
    if as_json:
        print_json(redact(_as_json(result, text, written) | {"refusals": [r.model_dump() for r in refusals]}))
    else:
        if not output:
            print_raw(text)
        # As comments, so that the whole output is a settings file.
        print_text(
            *(f"# {' '.join(redact(line).splitlines())}".rstrip() for line in _report(result, written))
        )
    if refusals:
        raise typer.Exit(1)


def _import(
    files: Sequence[Path],
    script_arguments: Sequence[str],
    output: Path,
    inventory: Path | None,
    *,
    keep_store: bool,
) -> ImportResult:
    from kvtierd.command_lines.imported import EngineCommand
    from kvtierd.importing.result import import_engines as convert
    from kvtierd.importing.rights import check_can_be_asked
    from kvtierd.importing.script_arguments import arguments_error, split_arguments
    from kvtierd.importing.scripts import engines_in_files
    from kvtierd.node.assembly import inventory_of_this_host, read_inventory
    from kvtierd.plugins import load_plugins

    if script_arguments and not files:
        raise arguments_error("no script is named")
    argument_lists = [split_arguments(text) for text in script_arguments]
    plugins = load_plugins()

    def starts_engine(argv: tuple[str, ...]) -> bool:
        try:
            return any(driver.import_command(EngineCommand(argv=argv)) for driver in plugins.bounded.values())
        except ValueError:  # it is one; converting it will say what is wrong
            return True

    node: dict[str, Any] = {}
    meta_conf = ""
    remarks: list[str] = []
    if files:
        engines = engines_in_files(files, starts_engine, argument_lists)
    else:
        engines, node, meta_conf = _running(starts_engine, remarks)
    if inventory is None:
        for engine in engines:
            check_can_be_asked(engine)
    result = convert(
        engines,
        plugins,
        lambda settings: (
            read_inventory(inventory) if inventory else asyncio.run(inventory_of_this_host(settings, plugins))
        ),
        secret_directory=str(output.parent),
        node=node,
        meta_conf=meta_conf,
        keep_store=keep_store,
    )
    result.remarks += remarks
    return result


def _running(
    starts_engine: StartsEngine, remarks: list[str]
) -> tuple[list[FoundEngine], dict[str, Any], str]:
    """The engines that run here, the keys of ``[node]`` that they need, and the text of their MetaService's file."""
    from kvtierd.doctor.processes import read_processes
    from kvtierd.host.view import HostView
    from kvtierd.importing.processes import CLIENTS, add_possible_holders, running_engines, running_meta_conf
    from kvtierd.settings.model import PathsSettings
    from kvtierd.units.owned import owned_pids

    view = HostView()
    ours = owned_pids(Path(PathsSettings().runtime))
    processes = read_processes(view)
    engines, client = running_engines(processes, starts_engine, view, ours)
    if not engines:
        raise KvtierError(
            "no engine runs on this host but those of kvtierd",
            hint="name its start script or compose file: kvtierctl import FILE",
            code="import.no-engine",
        )
    others = [process for process in processes.values() if process.pid not in ours]
    meta_conf = running_meta_conf(others, engines, view, remarks)
    # The first client is the default of [node] container_client, and need not be written.
    node = {} if client == CLIENTS[0] else {"container_client": client}
    return add_possible_holders(engines, others, view), node, meta_conf


def _write(output: Path, text: str, result: ImportResult) -> list[str]:
    """Writes the settings and the secrets, all or none, and returns their paths."""
    from kvtierd.importing.rights import is_private
    from kvtierd.importing.toml_text import toml_text
    from kvtierd.settings.sources import DROP_IN_DIRECTORY

    files: dict[Path, tuple[str, int, tuple[int, int] | None]] = {}  # path -> content, mode, owner
    for engine in result.engines:
        owner = _owner_of_secrets(engine) if engine.secret_files else None
        for name, secret in engine.secret_files.items():
            files[Path(name)] = (f"{secret}\n", 0o600, owner)
    if secrets := [{"name": e.table["name"], **e.secrets} for e in result.engines if e.secrets]:
        directory = (
            output.parent if output.parent.name == DROP_IN_DIRECTORY else output.parent / DROP_IN_DIRECTORY
        )
        files[directory / f"{output.stem}_secrets.toml"] = (toml_text({"engine": secrets}), 0o600, None)
    # Not every secret in a private source can be recognised.
    has_private_source = any(is_private(engine.found) for engine in result.engines)
    # The settings are written last, so that they never exist without their secrets.
    files[output] = (text, 0o600 if has_private_source else 0o644, None)
    created: list[Path] = []
    try:
        for path, (content, mode, owner) in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            with os.fdopen(
                os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w", encoding="utf-8"
            ) as file:
                # Recorded after the exclusive open and before the write: a failure then removes a half-written file, but
                # never one that was there before.
                created.append(path)
                file.write(content)
                if owner:
                    os.fchown(file.fileno(), *owner)
    except OSError as error:
        for created_path in created:
            created_path.unlink()
        raise KvtierError(
            f"{error.filename or output} cannot be written: {error.strerror}",
            hint=f"import overwrites nothing; name a new file, such as {DEFAULT_OUTPUT}, and run it as root",
            code="import.output",
        ) from None
    return [str(path) for path in reversed(created)]


def _owner_of_secrets(engine: EngineTable) -> tuple[int, int] | None:
    """The uid and gid for the files that the engine must read; ``None``, with a remark if needed, for the caller's."""
    from kvtierd.importing.meta import user_inside
    from kvtierd.importing.rights import account_of

    inside = user_inside(engine.table)
    if os.geteuid() == 0:
        if inside.isdecimal() and int(inside) < MAX_UID:
            return int(inside), 0
        if not inside and (account := account_of(engine.found)):
            return account.owner
    if user := inside or engine.found.user:
        engine.remarks.append(f"make its user {user} the owner of {', '.join(engine.secret_files)}")
    return None


def _as_json(result: ImportResult, text: str, written: list[str]) -> dict[str, Any]:
    engines = [
        {
            "name": name,
            "source": engine.found.where,
            "remarks": engine.remarks,
            "differences": [d._asdict() for d in differences],
        }
        for engine, (name, differences) in zip(result.engines, result.differences.items(), strict=True)
    ]
    return {"settings": text, "written": written, "remarks": result.remarks, "engines": engines}


def _report(result: ImportResult, written: Sequence[str]) -> Iterator[str]:
    for engine, (name, differences) in zip(result.engines, result.differences.items(), strict=True):
        yield f"Engine {name} is {engine.found.where}. What kvtierd adds (+), drops (-) or changes (~):"
        for reason in dict.fromkeys(difference.reason for difference in differences):
            yield from (f"  {line}" for line in _lines([d for d in differences if d.reason == reason]))
            yield f"      why: {reason}"
        yield from (f"  note: {remark}" for remark in engine.remarks)
        yield ""
    yield from (f"note: {remark}" for remark in result.remarks)
    if os.geteuid() != 0 and not all(engine.found.user for engine in result.engines):
        yield "note: the service runs a unit without a user as root; to avoid that, set user in [[engine]] and [meta]"
    if not result.has_npus:
        yield "note: this host has no NPU, so the settings are not checked; run kvtierctl plan where they will run"
    for note in result.plan.notes if result.has_npus else ():
        yield f"note: {note.message}"
    for refusal in result.plan.refusals if result.has_npus else ():
        yield from (f"REFUSED: {refusal.message}", f"      do: {refusal.hint or 'correct the settings'}")
    if written:
        yield f"Written: {', '.join(written)}"
    yield from _next_steps(result, written)


def _next_steps(result: ImportResult, written: Sequence[str]) -> Iterator[str]:
    from kvtierd.importing.result import gets_pool

    if result.has_npus and result.plan.refusals:
        yield "Next: correct what is REFUSED, and leave the old engine running until then."
        if written:
            yield f"  Edit {written[0]}, or remove the written files and import again."
            yield "  kvtierctl plan checks the settings; it also lists the ports and cards that the old engine holds."
        return
    if not written:
        secrets = any(engine.secret_files or engine.secrets for engine in result.engines)
        yield f"Next: add --output {DEFAULT_OUTPUT}{', which also writes the secrets to files' if secrets else ''}."
        return
    others = ", its container and its MetaService" if result.tables["pool"] else " and its container"
    if commands := sorted({engine.found.disable_command for engine in result.engines} - {""}):
        yield "Next: disable the old unit, or systemd starts its engine again and it takes the cards:"
        yield from (f"  {command}" for command in commands)
        yield f"Stop what is left of the old engine{others}. Then:"
    else:
        yield f"Next: stop the old engine{others}, and disable any unit that starts them. Then:"
    if any(gets_pool(engine, result.plan) for engine in result.engines):
        yield "  kvtierctl trial"
    yield "  systemctl enable --now kvtierd"
    for engine in result.engines:
        option = "--yes" if gets_pool(engine, result.plan) else "--answer-only"
        yield f"  kvtierctl verify {engine.table['name']} {option} --wait"


def _lines(differences: Sequence[Difference]) -> Iterator[str]:
    """A line for each difference; many added variables share one."""
    added = [d.name for d in differences if d.kind == "variable" and d.old is None]
    summed_up = added if len(added) > 3 else []
    if summed_up:
        yield f"+ {', '.join(summed_up)}"
    for difference in differences:
        if difference.name not in summed_up:
            yield _line(difference)


def _line(difference: Difference) -> str:
    old = difference.old
    new = difference.new
    if difference.name.endswith("PATH") and old and new and ":" in new:  # too long to compare by eye
        gained = [entry for entry in new.split(":") if entry not in old.split(":")]
        return f"~ {difference.name} gains {len(gained)} directories; --json has them"
    name = f"--{difference.name} " if difference.kind == "option" else f"{difference.name}="
    if old is None:
        return f"+ {name}{_shortened(new)}"
    if new is None:
        return f"- {name}{_shortened(old)}"
    return f"~ {name}{_shortened(old)} -> {_shortened(new)}"


def _shortened(value: str | None) -> str | None:
    if value is None or len(value) <= MAX_SHOWN_CHARS:
        return value
    return f"{value[:MAX_SHOWN_CHARS]}..."
