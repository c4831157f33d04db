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
from kvtierd.base.readable import readable
from kvtierd.base.secrets.files import read_secret
from kvtierd.base.secrets.redact import Redactor, secrets_in
from kvtierd.checks import CannotTellError, Check, CheckContext
from kvtierd.control.client import ControlClient
from kvtierd.control.messages import message_dict
from kvtierd.doctor.run import examine
from kvtierd.errors import KvtierError
from kvtierd.node.homes import home_logs
from kvtierd.plan.homes import homes_directory
from kvtierd.policy.journal import FILE_NAME as JOURNAL
from kvtierd.rollout.revision import OPTION_COPY_STEM
from kvtierd.units.client_text import without_log_tags

MIB: Final = 1024 * 1024
MAX_BYTES: Final = 32 * MIB
"""Limit of the uncompressed content; text compresses to about a tenth."""
TAIL_BYTES: Final = MIB
LOG_FILES: Final = 60
DEPTH: Final = 5
EVENTS: Final = 2000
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
PROMPTS: Final = "engines' logs may hold prompts and answers, and those are left in"


class Part(NamedTuple):
    """One file of the bundle, or why it is not there."""

    name: str
    size_bytes: int
    problem: str = ""


class Bundle(NamedTuple):
    """A written archive and the parts listed in its manifest."""

    path: Path
    size_bytes: int
    parts: tuple[Part, ...]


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
        KvtierError: It cannot be written.
    """
    collector = _Collector(context, tuple(checks), client, max_bytes)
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


class _Collector:
    def __init__(
        self, context: CheckContext, checks: tuple[Check, ...], client: ControlClient, max_bytes: int
    ) -> None:
        self._context = context
        self._checks = checks
        self._client = client
        self._free_bytes = max_bytes
        self._files: list[tuple[str, bytes]] = []
        self._redact = Redactor(_known_secrets(context))
        self.parts: list[Part] = []

    async def collect(self) -> None:
        """Collects all parts by priority; those over the size limit are omitted and noted in the manifest."""
        await self._part("versions.json", self._versions)
        await self._part("doctor.json", self._doctor)
        await self._part("settings.toml", self._settings)
        for name, ask in (
            ("status.json", self._client.status),
            ("peers.json", self._client.peers),
            ("policy.json", self._client.policy),
        ):
            await self._part(name, _json_of(ask))
        await self._part("plan.json", self._plan)
        await self._part("events.jsonl", self._events)
        await self._part("journal.jsonl", self._journal)
        await self._part("inventory.json", self._inventory)
        await self._part("metrics/kvtierd.txt", self._exporter)
        for url, name in await self._engine_metrics():
            await self._part(f"metrics/{name}.txt", functools.partial(_scrape, url))
        for argv in COMMANDS:
            name = " ".join(argv).replace("/", "%")
            await self._part(f"commands/{name}", functools.partial(self._command, argv))
        for name in HOST_FILES:
            await self._part(
                f"host{name}", functools.partial(asyncio.to_thread, self._context.view.read, name)
            )
        for path, name in await asyncio.to_thread(self._logs_and_confs):
            await self._part(name, functools.partial(asyncio.to_thread, tail, path))

    async def _part(self, name: str, make: Callable[[], Awaitable[Any]]) -> None:
        """Adds one part, text or JSON. JSON is redacted by key name, so it stays valid."""
        name = readable(name)  # units choose the names of their logs
        try:
            async with asyncio.timeout(PART_SECONDS):
                content = await make()
        except TimeoutError:
            self.parts.append(Part(name, 0, f"no answer within {PART_SECONDS:.0f} s"))
            return
        except KvtierError as error:
            self.parts.append(Part(name, 0, readable(self._redact(error.message))))
            return
        except (CannotTellError, OSError, ValueError, sqlite3.Error) as error:
            self.parts.append(Part(name, 0, readable(self._redact(str(error) or type(error).__name__))))
            return
        # Redacted before it becomes text. The name's suffix decides the format; any other part must be a string.
        content = self._redact(content)
        if name.endswith(".jsonl"):
            content = "".join(json.dumps(line) + "\n" for line in content)
        elif name.endswith(".json"):
            content = json.dumps(content, indent=1, ensure_ascii=False) + "\n"
        data = without_log_tags(content).encode("utf-8", "replace")
        if len(data) > self._free_bytes:
            self.parts.append(Part(name, 0, "left out: the bundle would become too large"))
            return
        self._free_bytes -= len(data)
        self._files.append((name, data))
        self.parts.append(Part(name, len(data)))

    def write(self, output: Path) -> int:
        """Writes the archive and returns its size in bytes."""
        listing = f"Secrets are ***; {PROMPTS}.\n\n" + "".join(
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

    async def _versions(self) -> dict[str, Any]:
        return await asyncio.to_thread(_versions)

    async def _doctor(self) -> list[dict[str, Any]]:
        # The checks end before the part's own deadline, or one slow check would cost the results of all.
        results = await examine(self._context, self._checks, all_seconds=PART_SECONDS - 1)
        return [result.as_dict() for result in results]

    async def _settings(self) -> str:
        file = self._context.settings_file
        if file is None:
            raise KvtierError("there is no settings file")
        drop_ins = sorted((file.parent / "conf.d").glob("*.toml"))
        texts = [f"# ---- {path}\n{await asyncio.to_thread(tail, path)}" for path in (file, *drop_ins)]
        variables = sorted(name for name in os.environ if name.startswith("KVTIERD_"))
        return "\n".join([*texts, f"# ---- variables that are set: {', '.join(variables) or 'none'}", ""])

    async def _plan(self) -> Any:
        try:
            return json.loads((await asyncio.to_thread(self._client.get_plan, all_fields=True)).plan_json)
        except KvtierError:
            plan = await self._context.plan()
            if plan is None:
                raise
            return plan.model_dump(mode="json")

    async def _inventory(self) -> dict[str, Any]:
        return (await self._context.inventory()).model_dump(mode="json")

    async def _events(self) -> list[dict[str, Any]]:
        return await asyncio.to_thread(lambda: list(map(message_dict, self._client.events(last=EVENTS))))

    async def _journal(self) -> list[dict[str, Any]]:
        settings = self._context.settings
        if settings is None:
            raise KvtierError("there are no settings that say where it is")
        return await asyncio.to_thread(journal_lines, Path(settings.paths.state) / JOURNAL)

    async def _exporter(self) -> str:
        settings = self._context.settings
        if settings is None:
            raise KvtierError("there are no settings that say where it is")
        if settings.observe.exporter == "off":
            raise KvtierError("the exporter is off")
        return await _scrape(f"http://{settings.observe.exporter}/metrics")

    async def _engine_metrics(self) -> list[tuple[str, str]]:
        try:
            plan = await self._context.plan()
        except Exception:  # noqa: BLE001 - already reported for plan.json
            return []
        urls = [(u.metrics_url, u.id) for u in plan.units if u.metrics_url] if plan else []
        if plan is not None and plan.meta is not None and plan.tls is None:
            urls.append((f"{plan.meta.metrics_url}/metrics", "MetaService"))
        if plan is not None and plan.gateway is not None and plan.gateway.unit:
            urls.append((plan.gateway.metrics_url, plan.gateway.unit))
        return urls

    async def _command(self, argv: tuple[str, ...]) -> str:
        result = await self._context.run(*argv, seconds=5.0)
        if result.error:
            raise KvtierError(result.error)
        problem = result.describe()
        return (f"# {problem}\n" if problem else "") + result.stdout + result.stderr

    def _logs_and_confs(self) -> list[tuple[Path, str]]:
        """Log files by age, newest first, and MemCache's rendered files. No links are followed."""
        settings = self._context.settings
        if settings is None:
            return []
        state = settings.paths.state
        logs = sorted(_files(Path(settings.paths.logs), DEPTH), key=_age)[:LOG_FILES]
        members = [(p, f"logs/{p.relative_to(settings.paths.logs)}") for p in logs]
        members += [
            (p, f"logs/{p.relative_to(state)}") for p in sorted(home_logs(state), key=_age)[:LOG_FILES]
        ]
        # The copy of an engine's ``config`` file may hold its API key.
        generated = [p for p in _state_files(state) if p.suffix == ".conf" and p.stem != OPTION_COPY_STEM]
        confs = [(p, f"state/{p.relative_to(state)}") for p in generated]
        return [*sorted(members, key=lambda log: _age(log[0])), *confs]


def tail(path: Path, max_bytes: int = TAIL_BYTES) -> str:
    """The end of a file, from a whole line on; undecodable bytes are replaced. Never waits for a pipe.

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


def journal_lines(path: Path) -> list[dict[str, Any]]:
    """The newest entries of the action journal, opened read-only so that the daemon is not disturbed."""
    if not path.exists():
        raise KvtierError("there is no journal yet")
    with sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=2.0) as db:
        db.row_factory = sqlite3.Row
        rows = db.execute("SELECT * FROM actions ORDER BY rowid DESC LIMIT ?", (JOURNAL_ROWS,)).fetchall()
    return [dict(row) for row in reversed(rows)]


def _json_of(ask: Callable[[], Any]) -> Callable[[], Awaitable[dict[str, Any]]]:
    async def asking() -> dict[str, Any]:
        return message_dict(await asyncio.to_thread(ask))

    return asking


async def _scrape(url: str) -> str:
    answer = await http_request(url, timeout_seconds=5.0)
    return answer.body.decode("utf-8", "replace")


def _state_files(state_dir: str) -> Iterator[Path]:
    """The files of the state directory, without what units keep in their homes."""
    return _files(Path(state_dir), DEPTH, skip=homes_directory(state_dir))


def _files(directory: Path, depth: int, skip: str = "") -> Iterator[Path]:
    try:
        entries = sorted(os.scandir(directory), key=lambda e: e.name)
    except OSError:
        return
    for entry in entries:
        if entry.is_dir(follow_symlinks=False) and depth and entry.path != skip:
            yield from _files(Path(entry.path), depth - 1)
        elif entry.is_file(follow_symlinks=False):
            yield Path(entry.path)


def _age(path: Path) -> float:
    try:
        # Only a sort key: the newest file comes first, and one that cannot be examined last.
        return -path.stat().st_mtime
    except OSError:
        return 0.0


def _known_secrets(context: CheckContext) -> set[str]:
    """Secrets from the settings, their key files and the readable secret files under the state directory."""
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


def _versions() -> dict[str, Any]:
    packages = {d.name: d.version for d in importlib.metadata.distributions()}
    return {
        "kvtierd": __version__,
        "python": sys.version,
        "platform": platform.platform(),
        "packages": dict(sorted(packages.items())),
    }
