"""Writes a support bundle: diagnostics with secrets redacted, in one archive of bounded size.

Works with and without a running daemon: unavailable parts are listed in the manifest with the reason.
"""

from __future__ import annotations

import asyncio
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
from kvtierd.base.http import http_request
from kvtierd.base.openat import strict_opener
from kvtierd.base.sanitize import sanitize
from kvtierd.base.secrets.files import read_secret
from kvtierd.base.secrets.redact import Redactor, secrets_in
from kvtierd.checks import CannotTellError, Check, CheckContext
from kvtierd.control.client import ControlClient
from kvtierd.control.messages import message_dict
from kvtierd.doctor.run import run_checks
from kvtierd.errors import KvtierError
from kvtierd.node.homes import home_logs
from kvtierd.plan.runner.homes import homes_directory
from kvtierd.policy.journal import FILE_NAME as JOURNAL
from kvtierd.rollout.revision import OPTION_COPY_STEM
from kvtierd.units.output.client_text import without_log_tags

MIB: Final = 1024 * 1024
MAX_BYTES: Final = 32 * MIB
"""Limit of the uncompressed content; text compresses to about a tenth."""
TAIL_BYTES: Final = MIB
MAX_LOG_FILES: Final = 60
MAX_DIRECTORY_DEPTH: Final = 5
MAX_EVENTS: Final = 2000
JOURNAL_ROWS: Final = 2000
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
    client: ControlClient,
    *,
    max_bytes: int = MAX_BYTES,
) -> Bundle:
    """Gathers everything and writes ``output``, a ``.tar.gz`` that only its owner can read.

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
        self, context: CheckContext, checks: tuple[Check, ...], client: ControlClient, max_bytes: int
    ) -> None:
        self._context = context
        self._checks = checks
        self._client = client
        self._free_bytes = max_bytes
        self._files: list[tuple[str, bytes]] = []
        self._redact = Redactor(_known_secrets(context))
        self.parts: list[BundlePart] = []

    async def collect(self) -> None:
        """Collects all parts by priority; those over the size limit are omitted and noted in the manifest."""
        await self._add_part("versions.json", self._read_versions)
        await self._add_part("doctor.json", self._run_doctor)
        await self._add_part("settings.toml", self._read_settings_files)
        for name, ask in (
            ("status.json", self._client.status),
            ("peers.json", self._client.peers),
            ("policy.json", self._client.policy),
        ):
            await self._add_part(name, _make_json_fetcher(ask))
        await self._add_part("plan.json", self._fetch_plan)
        await self._add_part("events.jsonl", self._fetch_daemon_events)
        await self._add_part("journal.jsonl", self._read_journal)
        await self._add_part("inventory.json", self._dump_inventory)
        await self._add_part("metrics/kvtierd.txt", self._scrape_exporter)
        for url, name in await self._list_metrics_urls():
            await self._add_part(f"metrics/{name}.txt", functools.partial(_fetch_text, url))
        for argv in COMMANDS:
            name = " ".join(argv).replace("/", "%")
            await self._add_part(f"commands/{name}", functools.partial(self._run_command, argv))
        for name in HOST_FILES:
            await self._add_part(
                f"host{name}", functools.partial(asyncio.to_thread, self._context.view.read, name)
            )
        for path, name in await asyncio.to_thread(self._list_logs_and_confs):
            await self._add_part(name, functools.partial(asyncio.to_thread, read_tail, path))

    async def _add_part(self, name: str, make: Callable[[], Awaitable[Any]]) -> None:
        """Awaits ``make`` and adds its redacted result as a file, or records why the part is missing.

        A part is missing if it fails, is late or exceeds the size limit. JSON is redacted by field name, so it stays
        valid.
        """
        name = sanitize(name)  # units choose the names of their logs
        try:
            async with asyncio.timeout(PART_SECONDS):
                content = await make()
        except TimeoutError:
            self.parts.append(BundlePart(name, 0, f"no answer within {PART_SECONDS:.0f} s"))
            return
        except KvtierError as error:
            self.parts.append(BundlePart(name, 0, sanitize(self._redact(error.message))))
            return
        except (CannotTellError, OSError, ValueError, sqlite3.Error) as error:
            self.parts.append(BundlePart(name, 0, sanitize(self._redact(str(error) or type(error).__name__))))
            return
        # Redacted before it becomes text. The name's suffix decides the format; any other part must be a string.
        content = self._redact(content)
        if name.endswith(".jsonl"):
            content = "".join(json.dumps(line) + "\n" for line in content)
        elif name.endswith(".json"):
            content = json.dumps(content, indent=1, ensure_ascii=False) + "\n"
        data = without_log_tags(content).encode("utf-8", "replace")
        if len(data) > self._free_bytes:
            self.parts.append(BundlePart(name, 0, "left out: the bundle would become too large"))
            return
        self._free_bytes -= len(data)
        self._files.append((name, data))
        self.parts.append(BundlePart(name, len(data)))

    def write(self, output: Path) -> int:
        """Writes the manifest and the parts to a new archive of mode 0600, and returns its size in bytes.

        Raises ``OSError`` if ``output`` exists or cannot be written.
        """
        listing = f"Secrets are ***; {PROMPTS_WARNING}.\n\n" + "".join(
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

    async def _read_versions(self) -> dict[str, Any]:
        """Returns the versions of kvtierd, Python, the platform and all installed packages."""
        return await asyncio.to_thread(_collect_versions)

    async def _run_doctor(self) -> list[dict[str, Any]]:
        """Runs the checks and returns their results as JSON values."""
        # The checks end before the part's own deadline, or one slow check would cost the results of all.
        results = await run_checks(self._context, self._checks, all_seconds=PART_SECONDS - 1)
        return [result.as_dict() for result in results]

    async def _read_settings_files(self) -> str:
        """Returns the text of the settings file and its drop-ins, and the names of the ``KVTIERD_`` variables.

        The text is not redacted yet. Raises ``KvtierError`` without a settings file.
        """
        file = self._context.settings_file
        if file is None:
            raise KvtierError("there is no settings file")
        drop_ins = sorted((file.parent / "conf.d").glob("*.toml"))
        texts = [f"# ---- {path}\n{await asyncio.to_thread(read_tail, path)}" for path in (file, *drop_ins)]
        variables = sorted(name for name in os.environ if name.startswith("KVTIERD_"))
        return "\n".join([*texts, f"# ---- variables that are set: {', '.join(variables) or 'none'}", ""])

    async def _fetch_plan(self) -> Any:
        """Returns the daemon's plan as JSON values, or a locally made plan if asking the daemon fails.

        Without a local plan, the ``KvtierError`` of that request is raised.
        """
        try:
            return json.loads((await asyncio.to_thread(self._client.get_plan, all_fields=True)).plan_json)
        except KvtierError:
            plan = await self._context.plan()
            if plan is None:
                raise
            return plan.model_dump(mode="json")

    async def _dump_inventory(self) -> dict[str, Any]:
        return (await self._context.inventory()).model_dump(mode="json")

    async def _fetch_daemon_events(self) -> list[dict[str, Any]]:
        """Returns the daemon's newest ``MAX_EVENTS`` events as dicts."""
        return await asyncio.to_thread(lambda: list(map(message_dict, self._client.events(last=MAX_EVENTS))))

    async def _read_journal(self) -> list[dict[str, Any]]:
        """Returns the newest rows of the action journal. Raises ``KvtierError`` without settings or a journal."""
        settings = self._context.settings
        if settings is None:
            raise KvtierError("there are no settings that say where it is")
        return await asyncio.to_thread(read_journal_rows, Path(settings.paths.state) / JOURNAL)

    async def _scrape_exporter(self) -> str:
        """Returns the text of kvtierd's own metrics. Raises ``KvtierError`` without settings or an exporter."""
        settings = self._context.settings
        if settings is None:
            raise KvtierError("there are no settings that say where it is")
        if settings.observe.exporter == "off":
            raise KvtierError("the exporter is off")
        return await _fetch_text(f"http://{settings.observe.exporter}/metrics")

    async def _list_metrics_urls(self) -> list[tuple[str, str]]:
        """Returns the metrics URL and name of each planned unit, MetaService and gateway; none without a plan.

        A MetaService with TLS is left out.
        """
        try:
            plan = await self._context.plan()
        except Exception:  # noqa: BLE001 - already reported for plan.json
            return []
        urls = [
            (url, f"{unit.id}.{number}" if number else unit.id)
            for unit in (plan.units if plan else ())
            for number, url in enumerate(unit.metrics_urls)
        ]
        if plan is not None and plan.meta is not None and plan.tls is None:
            urls.append((f"{plan.meta.metrics_url}/metrics", "MetaService"))
        if plan is not None and plan.gateway is not None and plan.gateway.unit:
            urls.append((plan.gateway.metrics_url, plan.gateway.unit))
        return urls

    async def _run_command(self, argv: tuple[str, ...]) -> str:
        """Returns the command's stdout and stderr, after a comment line if it failed.

        Raises ``KvtierError`` if the command cannot be run.
        """
        result = await self._context.run(*argv, seconds=5.0)
        if result.error:
            raise KvtierError(result.error)
        problem = result.describe()
        return (f"# {problem}\n" if problem else "") + result.stdout + result.stderr

    def _list_logs_and_confs(self) -> list[tuple[Path, str]]:
        """Returns the path and archive name of the logs, newest first, and then of MemCache's rendered files.

        The log directory and the units' homes each give ``MAX_LOG_FILES`` at most. No links are followed. Empty without
        settings.
        """
        settings = self._context.settings
        if settings is None:
            return []
        state = settings.paths.state
        logs = sorted(
            _walk_files(Path(settings.paths.logs), MAX_DIRECTORY_DEPTH), key=_newest_first_sort_key
        )[:MAX_LOG_FILES]
        members = [(p, f"logs/{p.relative_to(settings.paths.logs)}") for p in logs]
        members += [
            (p, f"logs/{p.relative_to(state)}")
            for p in sorted(home_logs(state), key=_newest_first_sort_key)[:MAX_LOG_FILES]
        ]
        # The copy of an engine's ``config`` file may hold its API key.
        generated = [p for p in _state_files(state) if p.suffix == ".conf" and p.stem != OPTION_COPY_STEM]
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


def _make_json_fetcher(ask: Callable[[], Any]) -> Callable[[], Awaitable[dict[str, Any]]]:
    """Returns an async function that calls ``ask`` in a thread and converts the reply to a dict."""

    async def fetch_reply_as_dict() -> dict[str, Any]:
        return message_dict(await asyncio.to_thread(ask))

    return fetch_reply_as_dict


async def _fetch_text(url: str) -> str:
    """Returns the body of a GET request as text, whatever its HTTP status."""
    answer = await http_request(url, timeout_seconds=5.0)
    return answer.body.decode("utf-8", "replace")


def _state_files(state_dir: str) -> Iterator[Path]:
    """Yields the files below the state directory, without what units keep in their homes."""
    return _walk_files(Path(state_dir), MAX_DIRECTORY_DEPTH, skip=homes_directory(state_dir))


def _walk_files(directory: Path, depth: int, skip: str = "") -> Iterator[Path]:
    """Yields the regular files down to ``depth`` levels, by name, leaving out links and unreadable directories.

    The directory ``skip`` is left out only if it lies directly in ``directory``.
    """
    try:
        entries = sorted(os.scandir(directory), key=lambda e: e.name)
    except OSError:
        return
    for entry in entries:
        if entry.is_dir(follow_symlinks=False) and depth and entry.path != skip:
            yield from _walk_files(Path(entry.path), depth - 1)
        elif entry.is_file(follow_symlinks=False):
            yield Path(entry.path)


def _newest_first_sort_key(path: Path) -> float:
    try:
        # Only a sort key: the newest file comes first, and one that cannot be examined last.
        return -path.stat().st_mtime
    except OSError:
        return 0.0


def _known_secrets(context: CheckContext) -> set[str]:
    """Returns the secrets in the settings, in their key files and in the state directory's secret files."""
    settings = context.settings
    if settings is None:
        return set()
    secret_values = secrets_in(settings.model_dump(mode="json"))
    key_files = [engine.api_key_file for engine in settings.engine]
    if settings.gateway is not None:
        key_files += [settings.gateway.api_key_file, settings.gateway.tls_key_file]
    # Not read_secret: an operator's key is masked whatever its mode and characters.
    for name in filter(None, key_files):
        lines = (context.view.text(name) or "").splitlines()
        # The last word of each line, except the -----BEGIN and -----END lines of a PEM file.
        secret_values |= {
            word for line in lines if not line.startswith("-----") for word in line.split()[-1:]
        }
    for path in _state_files(settings.paths.state):
        if any(word in path.name.lower() for word in ("key", "secret", "token")):
            try:
                secret_values.add(read_secret(str(path)))
            except (OSError, ValueError):
                continue
    return secret_values


def _collect_versions() -> dict[str, Any]:
    """Returns the versions of kvtierd, Python, the platform and all installed packages."""
    packages = {d.name: d.version for d in importlib.metadata.distributions()}
    return {
        "kvtierd": __version__,
        "python": sys.version,
        "platform": platform.platform(),
        "packages": dict(sorted(packages.items())),
    }
