"""Finds the identity of an engine's weights, fills it in at a start, and stores what each engine was started with."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import re
import secrets
import sys
from collections.abc import Callable
from pathlib import Path

from kvtierd.base.openat import open_directory
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import IDENTITIES
from kvtierd.base.system_calls import system_call
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import HostError, StateError, UnitError
from kvtierd.host import weight_samples
from kvtierd.host.mounted_paths import inspect_path, reader_ids
from kvtierd.plan.engines.config_file import kv_options_in, paths_in_options
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.model import IDENTITY_MARK, HttpCall, KeyPlan, UnitSpec
from kvtierd.plan.record import Record

READ_SECONDS = 300.0
MAX_FILES = 10_000
VERSION = 2  # of identities; kvtierd 0.3 makes version 1
_LONG_ROPE = re.compile(r"longrope|long_factor")

Fingerprints = dict[str, dict[str, str]]  # path of a model or adapter -> name of a file -> its fingerprint


@dataclasses.dataclass(slots=True)
class SampledWeights:
    """The ids of the weights and options that an engine would load now."""

    weights: str = ""  # their id; "": they could not be read
    options: str = ""  # a hash, with those that depend on files
    problem: str = ""
    by_name: bool = False  # the host does not have all of its files
    files: Fingerprints = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(slots=True)
class WeightsIdentity:
    """The ids of the weights that an engine was started with. An id is "" if it is not known."""

    weights: str = ""  # the id of the engine's own weights, in version 1
    shared: str = ""  # the id of its weights together with its partners', in version 1
    weights_v2: str = ""
    shared_v2: str = ""
    version: int = 1  # which of the two pairs is in its keys
    in_keys: str = ""  # that pair, and the options
    problem: str = ""
    by_name: bool = False


class UnprovenLoad(Record):
    """The fingerprints of an engine's files before a start, kept until they are compared after the load."""

    keys: KeyPlan
    user: str | None
    files: Fingerprints
    uses_pool: bool
    plugin: str = ""
    running_id: str = ""  # of the weights in its keys
    changed: str = ""  # a file that was seen to differ


class _IdentitiesRecord(Record):
    started: dict[str, tuple[str, WeightsIdentity]] = {}  # noqa: RUF012 - unit -> its digest and identity
    files: dict[str, str] = {}  # noqa: RUF012 - stamp -> fingerprint, the last used ones last
    unproven: dict[str, UnprovenLoad] = {}  # noqa: RUF012 - by unit


class IdentityStore:
    """The store behind ``identities.json``: the engines' identities, unproven loads and cached fingerprints."""

    def __init__(self, state_dir: Path, warn: Callable[[str], object]) -> None:
        self._file = StateFile(state_dir / IDENTITIES.name, IDENTITIES, warn)
        self._stored = self._file.load(_IdentitiesRecord.from_stored, _IdentitiesRecord())

    def identity_at_start(self, spec: UnitSpec) -> WeightsIdentity:
        """Returns the identity at the unit's last start; an empty one unless that start had this specification."""
        digest, identity = self._stored.started.get(spec.id, ("", WeightsIdentity()))
        return identity if digest == spec.digest else WeightsIdentity()

    @property
    def unproven_loads(self) -> dict[str, UnprovenLoad]:
        """The live dict of the loads whose files have yet to be compared, by unit. Call ``save`` after changing it."""
        return self._stored.unproven

    def save(self) -> None:
        """Prunes the cached fingerprints to ``MAX_FILES`` and writes the file. A failure to write is suppressed."""
        for stamp in list(self._stored.files)[:-MAX_FILES]:
            del self._stored.files[stamp]
        with suppress_and_log("save the identities of weights", StateError):  # a full disk stops no engine
            self._file.write(self._stored.model_dump(mode="json"))

    async def sample(self, keys: KeyPlan, user: str | None, version: int = VERSION) -> SampledWeights:
        """Samples the weights and options as they are now; an error or timeout becomes the result's ``problem``.

        Child processes read the files, with the engine's rights and a deadline. Fingerprints are cached.
        """
        try:
            async with asyncio.timeout(READ_SECONDS):
                if version == VERSION:
                    return await self._sample_with_options(keys, user)
                weights, options = keys.version_1 or (keys.weights, keys.options)
                sampled = await self._sample_weight_files(weights, keys, user, version)
                return dataclasses.replace(sampled, options=options)
        # The timeout is caught here too: ``TimeoutError`` is an ``OSError``, with an empty text.
        except (HostError, OSError) as error:
            why = str(error) or f"it took more than {READ_SECONDS:g} s to read {format_identity_paths(keys)}"
            return SampledWeights(
                problem=f"shares no blocks until a restart can read its weights: {why[:200]!a}"
            )

    async def _sample_with_options(self, keys: KeyPlan, user: str | None) -> SampledWeights:
        """Samples the weights, also those that the option file names, and hashes the options that shape the KV."""
        text = await _read_text_as_user(keys.option_file, user)
        long_rope_options = keys.long_rope_options
        if long_rope_options:
            config = await _read_text_as_user(f"{keys.weights[0]}/config.json", user)
            if config is not None and not _LONG_ROPE.search(f"{config} {text}"):
                long_rope_options = {}
        in_file: dict[str, object] = {}
        if text:
            in_file = await asyncio.to_thread(kv_options_in, text, (*keys.file_options, *long_rope_options))
        sampled = await self._sample_weight_files(
            (*keys.weights, *paths_in_options(in_file)), keys, user, VERSION
        )
        if keys.option_file:
            sampled.files[keys.option_file] = {".": short_hash(in_file)}
        unread_file = [keys.option_file, keys.image] if keys.option_file and text is None else []
        if unread_file and not sampled.problem:
            sampled.problem = (
                f"has only the name of {keys.option_file[:200]!a} in its keys, since it cannot be read"
            )
        given = {name: value for name, value in long_rope_options.items() if value}
        sampled.options = short_hash(VERSION, keys.options, given, in_file, unread_file)
        return sampled

    async def _sample_weight_files(
        self, weights: tuple[str, ...], keys: KeyPlan, user: str | None, version: int
    ) -> SampledWeights:
        """Returns the weights' id and fingerprints. A stated id is hashed instead, and absent paths count by name."""
        if keys.stated or not weights:
            return SampledWeights(weights=short_hash(keys.stated) if keys.stated else "")
        files: Fingerprints = {path: {} for path in weights if path.startswith("/")}
        await sample_weights(files, self._stored.files, user, version)
        # What is hashed here goes into the keys. Any change of its form makes the stored blocks unreachable.
        parts: list[object] = []
        for path in weights:
            if path not in files:
                parts.append([path, False])  # a name, such as that on a model hub
            elif not files[path]:
                parts.append([path, keys.image])  # not on this host, but perhaps in the image
            else:
                parts.append(files[path])
        all_sampled = all(files.get(path) for path in weights)
        sampled = SampledWeights(weights=short_hash(parts), by_name=not all_sampled, files=files)
        absent = [path[:200] for path in files if not files[path]]
        if absent:
            sampled.problem = f"has only a name in its keys, since {absent[0]!a} is not found; set weights_id"
        return sampled

    def record_start_and_fill(
        self, spec: UnitSpec, keys: KeyPlan, started: WeightsIdentity, options: str
    ) -> UnitSpec:
        """Saves the identity of a start, makes the model's link if any, and returns ``spec`` with the identity in it.

        If the weights are not known, the engine gets keys that no other has. Raises ``UnitError`` if the link fails.
        """
        weights = started.weights if started.version == 1 else started.weights_v2
        shared = started.shared if started.version == 1 else started.shared_v2
        identity = short_hash(weights or secrets.token_hex(), shared, options)
        self._stored.started[spec.id] = (spec.digest, dataclasses.replace(started, in_keys=identity))
        self.save()
        if keys.link:
            link_path, model = keys.link
            _replace_model_link(Path(link_path).with_name(identity), model)
        argv = tuple(word.replace(IDENTITY_MARK, identity) for word in spec.argv)
        env = {name: value.replace(IDENTITY_MARK, identity) for name, value in spec.env.items()}
        return spec.model_copy(update={"argv": argv, "env": env, "planned_digest": spec.digest})

    def fill_call(self, spec: UnitSpec, call: HttpCall) -> HttpCall:
        """Returns the HTTP call with the running engine's identity filled into the body.

        Raises ``UnitError`` if that identity is needed and lost.
        """
        body = json.dumps(call.body)
        identity = self.identity_at_start(spec).in_keys
        if IDENTITY_MARK in body and not identity:
            hint = f"kvtierctl restart {spec.id} starts it with its L3"
            raise UnitError(f"the keys of {spec.id} are not known", hint=hint, code="engine.keys-unknown")
        return call.model_copy(update={"body": json.loads(body.replace(IDENTITY_MARK, identity))})


@system_call
async def sample_weights(files: Fingerprints, cache: dict[str, str], user: str | None, version: int) -> None:
    """Runs a child as ``user`` that fills ``files``, for each path, with the fingerprint of each file by name.

    ``cache`` has the fingerprints by stamp, and is updated too. Raises ``HostError`` if the child fails.
    """
    pipe = asyncio.subprocess.PIPE
    ids = reader_ids(user)
    command = (sys.executable, "-I", "-S", weight_samples.__file__)
    child = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    assert child.stdin and child.stdout and child.stderr  # noqa: PT018 - they are pipes
    try:
        # ``host.weight_samples`` unpacks this list, and writes the lines read below, by position.
        child.stdin.write(json.dumps([list(files), cache, ids, version]).encode())
        child.stdin.close()
        # Each fingerprint is cached as it comes, so that a try after a timeout goes on where this one ends.
        async for line in child.stdout:
            path, name, stamp, fingerprint = json.loads(line)
            files[path][name] = fingerprint
            cache[stamp] = cache.pop(stamp, fingerprint)  # moves it to the end, which is pruned last
        error_lines = (await child.stderr.read()).decode(errors="replace").splitlines()
        if await child.wait():
            raise HostError(error_lines[-1] if error_lines else "their reader was killed")
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()


def format_identity_paths(keys: KeyPlan) -> str:
    """Returns the paths of the weights and the option file, joined with commas for a message."""
    return ", ".join(filter(None, (*keys.weights, keys.option_file)))


async def _read_text_as_user(path: str, user: str | None) -> str | None:
    """Returns the file's text; ``None`` if the path is relative or the user cannot read it on this host."""
    if not path.startswith("/"):
        return None
    answer = await inspect_path(path, with_text=True, user=user, seconds=READ_SECONDS)
    return None if answer.error_number else answer.text


def _replace_model_link(link: Path, model: str) -> None:
    """Makes ``link`` a symlink to ``model``, and removes the directory's other symlinks. Raises ``UnitError``."""
    try:
        with open_directory(str(link.parent), make=True) as directory:
            for earlier in [entry.name for entry in os.scandir(directory) if entry.is_symlink()]:
                os.unlink(earlier, dir_fd=directory)
            os.symlink(model, link.name, dir_fd=directory)
    except OSError as error:
        raise UnitError(
            f"the link to the model cannot be made in {link.parent}: {error.strerror or error}",
            hint="free space in the state directory, or remove what is in the way; the start is tried again",
            code="engine.model-link",
        ) from error
