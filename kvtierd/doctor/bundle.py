"""Writes a support bundle: diagnostics with secrets redacted, in one archive of bounded size.

Needs neither a daemon nor valid settings: unavailable parts are listed in the manifest with the reason.
"""

import asyncio
import contextlib
import functools
import importlib.metadata
import io
import json
import os
import platform
import sqlite3
import sys
import tarfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvtierd import __version__
from kvtierd.base.foreign import describe_exception
from kvtierd.base.http import http_request
from kvtierd.base.openat import strict_opener
from kvtierd.base.sanitize import sanitize
from kvtierd.base.secrets.harmless import mask_value
from kvtierd.base.secrets.redact import Redactor
from kvtierd.checks import CannotTellError, Check, CheckContext
from kvtierd.control.client import ControlClient
from kvtierd.control.event_messages import event_message
from kvtierd.control.messages import message_dict
from kvtierd.doctor.bundle_secrets import (
    find_known_secrets,
    format_masked_settings,
    mask_command_output,
    read_settings_sources,
    without_settings_errors,
)
from kvtierd.doctor.run import run_checks
from kvtierd.doctor.stored_node import StoredNode
from kvtierd.errors import KvtierError, StateError
from kvtierd.node.homes import home_logs
from kvtierd.node.planning.inputs import DEFAULT_SETTINGS
from kvtierd.plan.model import NodePlan
from kvtierd.plan.runner.homes import homes_directory
from kvtierd.policy.journal import FILE_NAME as JOURNAL
from kvtierd.quantities import MIB
from kvtierd.rollout.revision import OPTION_COPY_STEM
from kvtierd.units.output.client_text import without_log_tags
from kvtierd.units.stored_output import may_be_in_journal, read_journal_output

MAX_BYTES: Final = 32 * MIB
"""Limit of the uncompressed content; text compresses to about a tenth."""
TAIL_BYTES: Final = MIB
MAX_LOG_FILES: Final = 60
MAX_DIRECTORY_DEPTH: Final = 5
MAX_EVENTS: Final = 2000
JOURNAL_ROWS: Final = 2000
UNIT_JOURNAL_LINES: Final = 2000
PART_SECONDS: Final = 10.0
COMMANDS: Final = (
    ("npu-smi", "info"),
    ("npu-smi", "info", "-m"),
    ("systemctl", "status", "--no-pager", "--lines=0", "kvtierd.service", "kvtierd-hugepages.service"),
    ("systemctl", "cat", "kvtierd.service"),
    ("journalctl", "--no-pager", "--lines=2000", "--unit=kvtierd.service"),
    ("journalctl", "--no-pager", "--lines=500", "--dmesg"),
    ("ss", "-Htlnp"),
    ("df", "-kP"),
    ("ps", "-eo", "pid,ppid,user,rss,etimes,stat,args", "--sort=-rss"),
)
HOST_FILES: Final = (
    "/proc/meminfo", "/proc/cmdline", "/proc/buddyinfo", "/proc/mounts", "/etc/os-release", "/etc/ascend_install.info",
    "/etc/hccn.conf", "/proc/sys/kernel/osrelease",
)  # fmt: skip
"""Process environments and key files are deliberately not included."""
NEEDS_CERTIFICATE: Final = "it asks for a client's certificate"
PROMPTS_WARNING: Final = "engines' logs may hold prompts and answers, and those are left in"


class BundlePart(NamedTuple):
    """One file of the bundle, or why it is not there."""

    name: str
    size_bytes: int
    problem: str = ""


class Bundle(NamedTuple):
    """A written archive and the parts listed in its manifest."""

    path: Path
    size_bytes: int
    parts: tuple[BundlePart, ...]


async def write_bundle(
    output: Path,
    context: CheckContext,
    checks: Iterable[Check],
    client: ControlClient | None,
    *,
    max_bytes: int = MAX_BYTES,
) -> Bundle:
    """Gathers everything and writes ``output``, a ``.tar.gz`` that only its owner can read.

    ``client`` is ``None`` if the settings lead to no daemon.

    Raises:
        KvtierError: ``output`` exists already or cannot be written.
    """
    collector = _BundleCollector(context, tuple(checks), client, max_bytes)
    await collector.collect()
    try:
        size = await asyncio.to_thread(collector.write, output)
    except OSError as error:
        raise KvtierError(
            f"{output} cannot be written: {error.strerror or error}",
            hint="--output names another place",
            code="bundle.write",
        ) from None
    return Bundle(output, size, tuple(collector.parts))


class _BundleCollector:
    def __init__(
        self, context: CheckContext, checks: tuple[Check, ...], client: ControlClient | None, max_bytes: int
    ) -> None:
        self._context = context
        self._checks = checks
        self._client = client
        self._free_bytes = max_bytes
        self._files: list[tuple[str, bytes]] = []
        self._node = StoredNode.find(context.settings_file or DEFAULT_SETTINGS, context.settings)
        self._sources = read_settings_sources(context.settings_file) if context.settings_file else []
        state = self._node.directories["state"]
        state_files = _state_files(state, lambda _: None) if state else ()
        self._redact = Redactor(find_known_secrets(context, self._node, self._sources, state_files))
        self.parts: list[BundlePart] = []

    async def collect(self) -> None:
        """Collects all parts by priority; those over the size limit are omitted and noted in the manifest."""
        await self._add_part("versions.json", functools.partial(asyncio.to_thread, _collect_versions))
        unparsed = [file for file in self._sources if file.fault]
        await self._add_part("doctor.json", self._run_doctor, is_verbatim=not unparsed)
        await self._add_part("settings.toml", self._join_settings_files, is_verbatim=True)
        for file in unparsed:
            self._add_missing(f"text of {file.path}", f"it {file.fault}")
        for name in ("status", "peers", "policy"):
            await self._add_part(f"{name}.json", functools.partial(self._ask_daemon, name))
        await self._add_part("plan.json", self._fetch_plan)
        await self._add_part("events.jsonl", self._fetch_events)
        await self._add_part("journal.jsonl", self._read_journal)
        await self._add_part("inventory.json", self._dump_inventory)
        await self._add_part("metrics/kvtierd.txt", self._scrape_exporter)
        await self._add_unit_metrics()
        for argv in COMMANDS:
            name = " ".join(argv).replace("/", "%")
            await self._add_part(f"commands/{name}", functools.partial(self._run_command, argv))
        for name in HOST_FILES:
            await self._add_part(
                f"host{name}", functools.partial(asyncio.to_thread, self._context.view.read, name)
            )
        await self._add_journal_output()
        for path, name in await asyncio.to_thread(self._list_logs_and_confs):
            await self._add_part(
                name, functools.partial(asyncio.to_thread, read_tail, path), is_verbatim=True
            )

    def _add_missing(self, name: str, problem: str) -> None:
        problem = without_settings_errors(problem, self._node.settings_file)
        self.parts.append(BundlePart(sanitize(name), 0, sanitize(self._redact(problem))))

    async def _add_part(
        self, name: str, make: Callable[[], Awaitable[Any]], *, is_verbatim: bool = False
    ) -> None:
        """Awaits ``make`` and adds its redacted result as a file, or records why the part is missing.

        A part is missing if it fails, is late or exceeds the size limit. JSON is redacted by field name, so it stays
        valid. Errors of the settings keep only their position, unless the part ``is_verbatim``.
        """
        name = sanitize(name)  # units choose the names of their logs
        try:
            async with asyncio.timeout(PART_SECONDS):
                content = await make()
        except Exception as error:  # noqa: BLE001 - whatever one part does, the bundle is written
            self._add_missing(name, _describe_failure(error))
            return
        if not is_verbatim:
            content = without_settings_errors(content, self._node.settings_file)
        # Redacted before it becomes text. The name's suffix decides the format; any other part must be a string.
        content = self._redact(content)
        if name.endswith(".jsonl"):
            content = "".join(json.dumps(line) + "\n" for line in content)
        elif name.endswith(".json"):
            content = json.dumps(content, indent=1, ensure_ascii=False) + "\n"
        data = without_log_tags(content).encode("utf-8", "replace")
        if len(data) > self._free_bytes:
            self._add_missing(name, "left out: the bundle would become too large")
            return
        self._free_bytes -= len(data)
        self._files.append((name, data))
        self.parts.append(BundlePart(name, len(data)))

    def write(self, output: Path) -> int:
        """Writes the manifest and the parts to a new archive of mode 0600, and returns its size in bytes.

        Raises ``OSError`` if ``output`` exists or cannot be written.
        """
        listing = f"Whatever may be a secret is ***; {PROMPTS_WARNING}.\n\n" + "".join(
            f"{part.size_bytes:>10}  {part.name}{f'  NOT THERE: {part.problem}' if part.problem else ''}\n"
            for part in self.parts
        )
        descriptor = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
        with os.fdopen(descriptor, "wb") as raw, tarfile.open(fileobj=raw, mode="w:gz") as archive:
            now = int(time.time())
            for name, data in [("MANIFEST.txt", listing.encode()), *self._files]:
                entry = tarfile.TarInfo(f"{output.name.removesuffix('.tar.gz')}/{name}")
                entry.size = len(data)
                entry.mtime = now
                entry.mode = 0o600
                archive.addfile(entry, io.BytesIO(data))
        return output.stat().st_size

    async def _run_doctor(self) -> list[dict[str, Any]]:
        """Runs the checks and returns their results as JSON values."""
        # The checks end before the part's own deadline, or one slow check would cost the results of all.
        results = await run_checks(self._context, self._checks, all_seconds=PART_SECONDS - 1)
        return [result.as_dict() for result in results]

    async def _join_settings_files(self) -> str:
        """Returns the harmless values of the settings files that parse, and the names of the ``KVTIERD_`` variables.

        Raises ``KvtierError`` without a settings file.
        """
        if not self._sources:
            raise KvtierError("there is no settings file")
        texts = [
            f"# ---- {file.path} {file.fault}\n"
            if file.fault
            else f"# ---- {file.path}\n{format_masked_settings(file)}"
            for file in self._sources
        ]
        variables = sorted(name for name in os.environ if name.startswith("KVTIERD_"))
        return "\n".join([*texts, f"# ---- variables that are set: {', '.join(variables) or 'none'}", ""])

    def _require_client(self) -> ControlClient:
        if self._client is None:
            raise KvtierError("no kvtierd was found, and the settings are not valid")
        return self._client

    async def _ask_daemon(self, verb: str) -> dict[str, Any]:
        return message_dict(await asyncio.to_thread(getattr(self._require_client(), verb)))

    async def _fetch_plan(self) -> Any:
        """Returns the daemon's plan as JSON values, or else that of ``_find_local_plan``."""
        try:
            reply = await asyncio.to_thread(self._require_client().get_plan)
        except KvtierError:
            return (await self._find_local_plan()).shown().model_dump(mode="json")
        return json.loads(reply.plan_json)

    async def _find_local_plan(self) -> NodePlan:
        """Returns the stored plan, or else a new one. Raises ``KvtierError`` or ``CannotTellError`` without either."""
        with contextlib.suppress(StateError):
            if stored := await asyncio.to_thread(self._node.plan):
                return stored
        if planned := await self._context.plan():
            return planned
        raise KvtierError("no stored plan can be read, and there are no valid settings")

    async def _dump_inventory(self) -> dict[str, Any]:
        values = (await self._context.inventory()).model_dump(mode="json")
        for start in values.get("environments", ()):  # an image may have a token built in
            start |= {name: mask_value("", start[name]) for name in ("env", "cann_env")}
        return values

    async def _fetch_events(self) -> list[dict[str, Any]]:
        """Returns the daemon's newest ``MAX_EVENTS`` events as dicts, or else the stored ones."""
        try:
            events = await asyncio.to_thread(lambda: list(self._require_client().events(last=MAX_EVENTS)))
        except KvtierError:
            events = [event_message(event) for event in await asyncio.to_thread(self._node.events)]
        if not events:
            raise KvtierError("there are no events yet")
        return [message_dict(event) for event in events]

    async def _read_journal(self) -> list[dict[str, Any]]:
        """Returns the newest rows of the action journal. Raises ``KvtierError`` without a journal."""
        return await asyncio.to_thread(read_journal_rows, self._node.directory("state") / JOURNAL)

    async def _scrape_exporter(self) -> str:
        """Returns the text of kvtierd's own metrics. Raises ``KvtierError`` without an exporter that can be asked."""
        settings = self._context.settings or next(reversed(self._node.earlier_settings()), None)
        if settings is None:
            raise KvtierError("there are no settings that say where it is")
        if settings.observe.exporter == "off":
            raise KvtierError("the exporter is off")
        if settings.observe.tls is not None:
            raise KvtierError(NEEDS_CERTIFICATE)
        return await _fetch_text(f"http://{settings.observe.exporter}/metrics")

    async def _add_unit_metrics(self) -> None:
        """Adds the metrics of each planned unit, the MetaService and the gateway."""
        try:
            async with asyncio.timeout(PART_SECONDS):
                plan = await self._find_local_plan()
        except Exception as error:  # noqa: BLE001 - as in _add_part
            self._add_missing("metrics of the units", _describe_failure(error))
            return
        urls = {
            f"{unit.id}.{number}" if number else unit.id: url
            for unit in plan.units
            for number, url in enumerate(unit.metrics_urls)
        }
        if plan.meta is not None and plan.tls is not None:
            self._add_missing("metrics/MetaService.txt", NEEDS_CERTIFICATE)
        elif plan.meta is not None:
            urls["MetaService"] = f"{plan.meta.metrics_url}/metrics"
        if plan.gateway is not None and plan.gateway.unit:
            urls[plan.gateway.unit] = plan.gateway.metrics_url
        for name, url in urls.items():
            await self._add_part(f"metrics/{name}.txt", functools.partial(_fetch_text, url))

    async def _add_journal_output(self) -> None:
        """Adds the output of the units that systemd runs.

        That needs the stored plan, whose readers can also read the secrets to be masked.
        """
        try:
            plan = await asyncio.to_thread(self._node.plan)
            runtime = self._node.directory("runtime")
            unit_ids = [
                unit.id for unit in (plan.units if plan else ()) if may_be_in_journal(unit.id, runtime)
            ]
        except (StateError, OSError) as error:
            self._add_missing("logs/journal", _describe_failure(error))
            return
        for unit_id in unit_ids:
            read = functools.partial(_read_unit_journal, unit_id)
            await self._add_part(f"logs/journal/{unit_id}.log", read, is_verbatim=True)

    async def _run_command(self, argv: tuple[str, ...]) -> str:
        """Returns the command's stdout and stderr, after a comment line if it failed.

        Raises ``KvtierError`` if the command cannot be run.
        """
        result = await self._context.run(*argv, seconds=5.0)
        if result.error:
            raise KvtierError(result.error)
        problem = result.describe()
        return (
            (f"# {problem}\n" if problem else "") + mask_command_output(argv, result.stdout) + result.stderr
        )

    def _list_logs_and_confs(self) -> list[tuple[Path, str]]:
        """Returns the path and archive name of the logs, newest first, and then of MemCache's rendered files.

        The log directory and the units' homes each give ``MAX_LOG_FILES`` at most. No links are followed. What is left
        out or cannot be listed is added as missing.
        """
        try:
            state = self._node.directory("state")
            logs = self._node.directory("logs")
        except StateError as error:
            self._add_missing("logs", error.message)
            return []

        def note_unreadable(error: OSError) -> None:
            self._add_missing(f"files in {error.filename}", error.strerror or "")

        members = []
        log_files = _walk_files(logs, MAX_DIRECTORY_DEPTH, on_error=note_unreadable)
        for base, files in ((logs, log_files), (state, home_logs(str(state)))):
            newest = sorted(files, key=_newest_first_sort_key)
            members += [(path, f"logs/{path.relative_to(base)}") for path in newest[:MAX_LOG_FILES]]
            if older := newest[MAX_LOG_FILES:]:
                self._add_missing(
                    f"older logs in {base}", f"left out: {len(older)} beyond the newest {MAX_LOG_FILES}"
                )
        # The copy of an engine's ``config`` file may hold its API key.
        generated = [
            p
            for p in _state_files(state, note_unreadable)
            if p.suffix == ".conf" and p.stem != OPTION_COPY_STEM
        ]
        confs = [(p, f"state/{p.relative_to(state)}") for p in generated]
        return [*sorted(members, key=lambda log: _newest_first_sort_key(log[0])), *confs]


def read_tail(path: Path, max_bytes: int = TAIL_BYTES) -> str:
    """Returns the end of a file from a whole line on, under a line that says so if the file was cut.

    Undecodable bytes are replaced. Never waits for a pipe.

    Raises:
        OSError: It cannot be read, or is no regular file.
    """
    with open(path, "rb", opener=strict_opener) as stream:
        size = os.fstat(stream.fileno()).st_size
        if size > max_bytes:
            stream.seek(size - max_bytes)
            stream.readline()
        text = stream.read(max_bytes).decode("utf-8", "replace")
    return f"[the last {max_bytes} of {size} bytes]\n{text}" if size > max_bytes else text


def read_journal_rows(path: Path) -> list[dict[str, Any]]:
    """Returns the action journal's newest rows, oldest first. Raises ``KvtierError`` if there is no journal.

    The file is opened read-only, so that the daemon is not disturbed.
    """
    if not path.exists():
        raise KvtierError("there is no journal yet")
    with sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=2.0) as db:
        db.row_factory = sqlite3.Row
        rows = db.execute("SELECT * FROM actions ORDER BY rowid DESC LIMIT ?", (JOURNAL_ROWS,)).fetchall()
    return [dict(row) for row in reversed(rows)]


def _describe_failure(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {PART_SECONDS:.0f} s"
    if isinstance(error, KvtierError):
        return error.message_with_reason()
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    is_expected = isinstance(error, CannotTellError | OSError | sqlite3.Error)
    return str(error) if is_expected and str(error) else describe_exception(error)


async def _read_unit_journal(unit_id: str) -> str:
    """Returns the unit's last whole lines in the system's journal, ``TAIL_BYTES`` characters at most."""
    text = "".join(f"{line}\n" for line in await read_journal_output(unit_id, UNIT_JOURNAL_LINES))
    return text[-TAIL_BYTES:].partition("\n")[2] if len(text) > TAIL_BYTES else text


async def _fetch_text(url: str) -> str:
    """Returns the body of a GET request as text, whatever its HTTP status."""
    answer = await http_request(url, timeout_seconds=5.0)
    return answer.body.decode("utf-8", "replace")


def _state_files(state: Path, on_error: Callable[[OSError], None]) -> Iterator[Path]:
    """Yields the files below the state directory, without what units keep in their homes."""
    return _walk_files(state, MAX_DIRECTORY_DEPTH, on_error, skip=homes_directory(str(state)))


def _walk_files(
    directory: Path, depth: int, on_error: Callable[[OSError], None], skip: str = ""
) -> Iterator[Path]:
    """Yields the regular files down to ``depth`` levels, by name, leaving out links.

    ``on_error`` gets the error of each directory that exists but cannot be read.
    The directory ``skip`` is left out only if it lies directly in ``directory``.
    """
    try:
        entries = sorted(os.scandir(directory), key=lambda e: e.name)
    except FileNotFoundError:
        return
    except OSError as error:
        on_error(error)
        return
    for entry in entries:
        if entry.is_dir(follow_symlinks=False) and depth and entry.path != skip:
            yield from _walk_files(Path(entry.path), depth - 1, on_error)
        elif entry.is_file(follow_symlinks=False):
            yield Path(entry.path)


def _newest_first_sort_key(path: Path) -> float:
    try:
        # Only a sort key: the newest file comes first, and one that cannot be examined last.
        return -path.stat().st_mtime
    except OSError:
        return 0.0


def _collect_versions() -> dict[str, Any]:
    """Returns the versions of kvtierd, Python, the platform and all installed packages."""
    packages = {d.name: d.version for d in importlib.metadata.distributions()}
    return {
        "kvtierd": __version__,
        "python": sys.version,
        "platform": platform.platform(),
        "packages": dict(sorted(packages.items())),
    }
