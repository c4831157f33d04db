"""kvtierctl import: print settings for the engines that run already, or for their start scripts."""

import asyncio
import os
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.base.wording import merge_engine_notes
from kvtierd.cli.common import JsonOption, print_json, print_raw, print_text
from kvtierd.cli.plan import InventoryOption
from kvtierd.errors import KvtierError
from kvtierd.settings.replica_names import table_name_of

if TYPE_CHECKING:
    from kvtierd.tools.importing.differences import Difference
    from kvtierd.tools.importing.engine import EngineTable
    from kvtierd.tools.importing.found_engine import FoundEngine, StartsEngine
    from kvtierd.tools.importing.importer import ImportResult

DEFAULT_OUTPUT = Path("/etc/kvtierd/conf.d/imported.toml")
MAX_SHOWN_CHARS = 100
MAX_UID = 2**32 - 1


def import_engines(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[FILE]...",
            help="Start scripts, systemd units, docker run lines, compose files, mmc-meta.conf, or a pool holder's"
            " mmc-local.conf; default: what runs.",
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
    engines_only: Annotated[
        bool,
        typer.Option(
            "--engines-only", help="Leave out the pool and the MetaService, as for a cluster's file."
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
    from kvtierd.settings.toml_text import format_settings_toml

    result = _find_and_convert_engines(
        files or (),
        script_arguments or (),
        (output or DEFAULT_OUTPUT).absolute(),
        inventory,
        keep_store=keep_store,
        engines_only=engines_only,
    )
    text = format_settings_toml(result.tables)
    written = _write_settings_and_secrets(output.absolute(), text, result) if output else []
    redact = Redactor(s for e in result.engines for s in secrets_in((e.found.argv, dict(e.found.env))))
    refusals = result.plan.refusals if result.has_npus else ()
    if as_json:
        print_json(
            redact(_result_as_json(result, text, written) | {"refusals": [r.model_dump() for r in refusals]})
        )
    else:
        if not output:
            print_raw(text)
        # As comments, so that the whole output is a settings file.
        lines = _report_lines(result, written, engines_only=engines_only)
        print_text(*(f"# {' '.join(redact(line).splitlines())}".rstrip() for line in lines))
    if refusals:
        raise typer.Exit(1)


def _find_and_convert_engines(
    files: Sequence[Path],
    script_arguments: Sequence[str],
    output: Path,
    inventory: Path | None,
    *,
    keep_store: bool,
    engines_only: bool,
) -> ImportResult:
    """Converts the engines that the files start, or without files the running engines, to settings in memory.

    Without ``inventory``, probes this host and the engines' interpreters or images, and raises if that is not safe.
    ``output`` only gives the directory for the paths of secret files. Raises for ``script_arguments`` without
    ``files``.
    """
    from kvtierd.command_lines.imported import EngineCommand
    from kvtierd.node.planning.inputs import inventory_of_this_host, read_inventory
    from kvtierd.plugins import load_plugins
    from kvtierd.tools.importing.host_addresses import find_recorded_addresses, read_own_addresses
    from kvtierd.tools.importing.importer import import_engines as convert
    from kvtierd.tools.importing.importer import keep_only_engines
    from kvtierd.tools.importing.rights import check_safe_to_probe
    from kvtierd.tools.importing.script_arguments import arguments_error, split_arguments
    from kvtierd.tools.importing.scripts import find_engines_in_files

    if script_arguments and not files:
        raise arguments_error("no script is named")
    argument_lists = [split_arguments(text) for text in script_arguments]
    plugins = load_plugins()

    def is_engine_command(argv: tuple[str, ...]) -> bool:
        try:
            return any(driver.import_command(EngineCommand(argv=argv)) for driver in plugins.bounded.values())
        except ValueError:  # it is one; converting it will say what is wrong
            return True

    recorded = read_inventory(inventory) if inventory else None
    node: dict[str, Any] = {}
    remarks: list[str] = []
    if files:
        addresses = find_recorded_addresses(recorded.nics) if recorded else read_own_addresses()
        engines = find_engines_in_files(files, is_engine_command, argument_lists, addresses)
        meta_conf = engines[0].given_meta_conf
        remarks += engines[0].left_out
    else:
        engines, node, meta_conf = _find_running_engines(is_engine_command, remarks)
    if inventory is None:
        for engine in engines:
            check_safe_to_probe(engine)
    result = convert(
        engines,
        plugins,
        lambda settings: recorded or asyncio.run(inventory_of_this_host(settings, plugins)),
        secret_directory=str(output.parent),
        node=node,
        meta_conf=meta_conf,
        keep_store=keep_store,
    )
    if engines_only:
        result = keep_only_engines(result)
    result.remarks += remarks
    return result


def _find_running_engines(
    starts_engine: StartsEngine, remarks: list[str]
) -> tuple[list[FoundEngine], dict[str, Any], str]:
    """Returns the engines that run here, the ``[node]`` settings they need, and their MetaService's conf text.

    Skips kvtierd's own engines, and raises ``KvtierError`` if no other runs. May append to ``remarks``.
    """
    from kvtierd.doctor.processes import read_processes
    from kvtierd.host.view import HostView
    from kvtierd.settings.model import PathsSettings
    from kvtierd.tools.importing.processes import (
        CLIENTS,
        describe_running_routers,
        find_running_engines,
        read_running_meta_conf,
        with_possible_holders,
    )
    from kvtierd.units.ownership.owned_pids import owned_pids

    view = HostView()
    ours = owned_pids(Path(PathsSettings().runtime))
    processes = read_processes(view)
    engines, client = find_running_engines(processes, starts_engine, view, ours)
    if not engines:
        raise KvtierError(
            "no engine runs on this host but those of kvtierd",
            hint="name its start script or compose file: kvtierctl import FILE",
            code="import.no-engine",
        )
    others = [process for process in processes.values() if process.pid not in ours]
    meta_conf = read_running_meta_conf(others, engines, view, remarks)
    remarks += describe_running_routers(processes, ours)
    # The first client is the default of [node] container_client, and need not be written.
    node = {} if client == CLIENTS[0] else {"container_client": client}
    return with_possible_holders(engines, others, view), node, meta_conf


def _write_settings_and_secrets(output: Path, text: str, result: ImportResult) -> list[str]:
    """Writes the settings and the secrets, all or none, and returns their paths.

    Overwrites nothing: raises ``KvtierError`` if a file exists or cannot be written.
    """
    from kvtierd.base.accounts import SETTINGS_FILE_MODE, new_settings_owner
    from kvtierd.settings.sources import DROP_IN_DIRECTORY
    from kvtierd.settings.toml_text import format_settings_toml
    from kvtierd.tools.importing.rights import has_private_source as is_private

    files: dict[Path, tuple[str, int, tuple[int, int] | None]] = {}  # path -> content, mode, owner
    for engine in result.engine_tables:
        owner = _choose_secrets_owner(engine) if engine.secret_files else None
        for name, secret in engine.secret_files.items():
            files[Path(name)] = (f"{secret}\n", 0o600, owner)
    if secrets := [{"name": e.table["name"], **e.secrets} for e in result.engine_tables if e.secrets]:
        directory = (
            output.parent if output.parent.name == DROP_IN_DIRECTORY else output.parent / DROP_IN_DIRECTORY
        )
        files[directory / f"{output.stem}_secrets.toml"] = (
            format_settings_toml({"engine": secrets}),
            0o600,
            None,
        )
    # Not every secret in a private source can be recognised.
    has_private_source = any(is_private(engine.found) for engine in result.engines)
    # The settings are written last, so that they never exist without their secrets.
    files[output] = (
        (text, 0o600, None) if has_private_source else (text, SETTINGS_FILE_MODE, new_settings_owner())
    )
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


def _choose_secrets_owner(engine: EngineTable) -> tuple[int, int] | None:
    """Returns the uid and gid for the secret files that the engine must read; ``None`` keeps the caller's.

    Appends to ``engine.remarks`` if the operator has to change the owner.
    """
    from kvtierd.tools.importing.meta import container_user_of
    from kvtierd.tools.importing.rights import find_engine_account

    inside = container_user_of(engine.table)
    if os.geteuid() == 0:
        if inside.isdecimal() and int(inside) < MAX_UID:
            return int(inside), 0
        if not inside and (account := find_engine_account(engine.found)):
            return account.owner
    if user := inside or engine.found.user:
        engine.remarks.append(f"make its user {user} the owner of {', '.join(engine.secret_files)}")
    return None


def _result_as_json(result: ImportResult, text: str, written: list[str]) -> dict[str, Any]:
    """Returns the fields for --json, without the refusals and with secrets not yet redacted."""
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


def _engine_lines(result: ImportResult) -> Iterator[str]:
    """Yields each engine's differences and remarks. A replica leaves out those that the first of its table has."""
    first_by_table: dict[str, EngineTable] = {}
    for engine, (name, differences) in zip(result.engines, result.differences.items(), strict=True):
        first = first_by_table.setdefault(table_name_of(name), engine)
        if first is engine:
            yield f"Engine {name} is {engine.found.where}. What kvtierd adds (+), drops (-) or changes (~):"
            yield from _difference_lines(differences, engine.remarks)
        else:
            first_name = first.table["name"]
            own_differences = [each for each in differences if each not in result.differences[first_name]]
            own_remarks = [remark for remark in engine.remarks if remark not in first.remarks]
            yield f"Engine {name} is {engine.found.where}. It is a replica of {first_name}; only this is different:"
            yield from _difference_lines(own_differences, own_remarks)
        yield ""


def _difference_lines(differences: Sequence[Difference], remarks: Sequence[str]) -> Iterator[str]:
    for reason in dict.fromkeys(difference.reason for difference in differences):
        of_reason = [difference for difference in differences if difference.reason == reason]
        yield from (f"  {line}" for line in _format_differences(of_reason))
        yield f"      why: {reason}"
    yield from (f"  note: {remark}" for remark in remarks)


def _report_lines(result: ImportResult, written: Sequence[str], *, engines_only: bool) -> Iterator[str]:
    yield from _engine_lines(result)
    yield from (f"note: {remark}" for remark in result.remarks)
    if os.geteuid() != 0 and not all(engine.found.user for engine in result.engines):
        yield "note: the service runs a unit without a user as root; to avoid that, set user in [[engine]] and [meta]"
    if not result.has_npus:
        yield "note: this host has no NPU, so the settings are not checked; run kvtierctl plan where they will run"
    notes = result.plan.notes if result.has_npus else ()
    yield from (f"note: {note}" for note in merge_engine_notes(note.message for note in notes))
    for refusal in result.plan.refusals if result.has_npus else ():
        yield from (f"REFUSED: {refusal.message}", f"      do: {refusal.hint or 'correct the settings'}")
    if written:
        yield f"Written: {', '.join(written)}"
    yield from _next_step_lines(result, written, engines_only=engines_only)


def _next_step_lines(result: ImportResult, written: Sequence[str], *, engines_only: bool) -> Iterator[str]:
    from kvtierd.tools.importing.importer import is_pool_user

    if result.has_npus and result.plan.refusals:
        yield "Next: correct what is REFUSED, and leave the old engine running until then."
        if written:
            yield f"  Edit {written[0]}, or remove the written files and import again."
            yield "  kvtierctl plan checks the settings; it also lists the ports and cards that the old engine holds."
        return
    secrets = any(engine.secret_files or engine.secrets for engine in result.engines)
    if engines_only:
        if secrets and not written:
            yield f"note: the secrets are left out. On each host, import with --output {DEFAULT_OUTPUT},"
            yield "  and remove that file: those with the secrets stay beside it."
        yield "Next: add these tables to the cluster's file, with nodes unless every host runs them."
        yield "  kvtierctl apply --cluster --dry-run checks them on the hosts; stop the old engines before you apply."
        return
    if not written:
        yield f"Next: add --output {DEFAULT_OUTPUT}{', which also writes the secrets to files' if secrets else ''}."
        return
    yield "Next: keep what starts the old engine until verify has passed; docs/recipes.md#go-back is the way back."
    # These come first, since stopping a unit can remove its container.
    yield from _keep_container_lines(result)
    others = ", its container and its MetaService" if result.tables["pool"] else " and its container"
    all_found = [found for engine in result.engines for found in engine.found.with_further_ranks()]
    if commands := sorted({found.disable_command for found in all_found} - {""}):
        yield "Disable the old unit, or systemd starts its engine again and it takes the cards:"
        yield from (f"  {command}" for command in commands)
        yield f"Stop what is left of the old engine{others}. Then:"
    else:
        yield f"Stop the old engine{others}, and disable any unit that starts them. Then:"
    if any(is_pool_user(engine, result.plan) for engine in result.engines):
        yield "  kvtierctl trial"
    yield "  systemctl enable --now kvtierd"
    for engine in result.engines:
        loads_from_pool = is_pool_user(engine, result.plan) and engine.table.get("role") != "decode"
        option = "--yes" if loads_from_pool else "--answer-only"
        yield f"  kvtierctl verify {engine.table['name']} {option} --wait"


def _keep_container_lines(result: ImportResult) -> Iterator[str]:
    """Yields the commands with which each old container outlasts its stop, and stays stopped."""
    client = result.tables["node"].get("container_client", "docker")
    engine_by_container = {
        shlex.quote(found.container.value("name") or "CONTAINER"): engine.table["name"]
        for engine in result.engines
        for found in engine.found.with_further_ranks()
        if found.container
    }
    if engine_by_container:
        yield "Do not remove the old container. Before you stop it:"
    for container, engine_name in engine_by_container.items():
        yield f"  {client} commit {container} before-kvtierd:{engine_name}   # if --rm or a unit would remove it"
        yield f"  {client} update --restart=no {container}   # if it has a restart policy"


def _format_differences(differences: Sequence[Difference]) -> Iterator[str]:
    """Yields a line for each difference. More than three added variables share one line."""
    added = [d.name for d in differences if d.kind == "variable" and d.old is None]
    summed_up = added if len(added) > 3 else []
    if summed_up:
        yield f"+ {', '.join(summed_up)}"
    for difference in differences:
        if difference.name not in summed_up:
            yield _format_difference(difference)


def _format_difference(difference: Difference) -> str:
    """Returns one line with long values cut; for a changed search path, only the count of added directories."""
    old = difference.old
    new = difference.new
    if difference.name.endswith("PATH") and old and new and ":" in new:  # too long to compare by eye
        gained = [entry for entry in new.split(":") if entry not in old.split(":")]
        return f"~ {difference.name} gains {len(gained)} directories; --json has them"
    name = f"--{difference.name} " if difference.kind == "option" else f"{difference.name}="
    if old is None:
        return f"+ {name}{_truncate_value(new)}"
    if new is None:
        return f"- {name}{_truncate_value(old)}"
    return f"~ {name}{_truncate_value(old)} -> {_truncate_value(new)}"


def _truncate_value(value: str | None) -> str | None:
    if value is None or len(value) <= MAX_SHOWN_CHARS:
        return value
    return f"{value[:MAX_SHOWN_CHARS]}..."
