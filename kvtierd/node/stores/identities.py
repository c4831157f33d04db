"""Samples an engine's weights, fills in their identity at a start, and stores what each engine was started with."""

import asyncio
import dataclasses
import json
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Literal

from kvtierd.base.openat import open_directory
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import IDENTITIES
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import HostError, StateError, UnitError
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.host.weight_readers import WeightFiles, list_hashes, sample_weights
from kvtierd.node.weight_hasher import WeightHasher
from kvtierd.plan.engines.config_file import kv_options_in, paths_in_options
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.model import IDENTITY_MARK, HttpCall, KeyPlan, UnitSpec
from kvtierd.plan.record import Record

READ_SECONDS = 300.0
MAX_FILES = 10_000
VERSION = 3  # of identities; version 2 has only samples of the weights
_LONG_ROPE = re.compile(r"longrope|long_factor")
_COMMIT = re.compile(r"[0-9a-f]{40}")

Fingerprints = dict[str, dict[str, str]]  # path of a model or adapter -> name of a file -> its fingerprint

Delivery = Literal["start", "guard", "attach", "attach-marked", "none"]
"""How an identity gets into the keys: with the start, through the guard, with the attach of L3, or not at all.

"attach" becomes "attach-marked" once the run is listed among the engines without L3.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class WeightSources:
    """What the whole id of an engine's weights is made from.

    Attributes:
        parts: For the model and each adapter, its path in ``files``, or else a text that names its contents.
        unnamed: The paths and names for which neither is known.
    """

    parts: tuple[str, ...] = ()
    files: WeightFiles = dataclasses.field(default_factory=dict)
    unnamed: tuple[str, ...] = ()

    def whole_id(self, hashed: WeightFiles) -> str:
        """Returns an id that is equal for equal copies, given ``files`` with their hashes."""
        hashes = list_hashes(hashed)
        # What is hashed here goes into the keys. Any change of its form makes the stored blocks unreachable.
        return short_hash([hashes.get(part, part) for part in self.parts])


@dataclasses.dataclass(slots=True)
class SampledWeights:
    """The ids of the samples of the weights, and of the options, that an engine would load now."""

    weights: str = ""  # their id; "": they could not be read
    options: str = ""  # a hash, with those that depend on files
    problem: str = ""  # why they could not be read
    files: Fingerprints = dataclasses.field(default_factory=dict)
    sources: WeightSources = WeightSources()


class PendingHash(Record):
    """The files of a running engine as they were before its start, kept until they are hashed."""

    keys: KeyPlan
    user: str | None
    sources: WeightSources


@dataclasses.dataclass(slots=True)
class WeightsIdentity:
    """The ids of the weights that an engine was started with. An id is "" if it is not known, or not yet."""

    weights_v2: str = ""  # the id of the samples of the engine's own weights
    shared_v2: str = ""  # that id together with its partners'
    weights_v3: str = ""  # the id of all their bytes, or ``UNNAMED_WEIGHTS``
    shared_v3: str = ""
    covered_v3: tuple[str, ...] = ()  # the ids in ``shared_v3``; none if no other engine has its keys
    version: int = 0  # of the identity in its keys; 0: no start is recorded
    provisional: str = ""  # the ids of version 2, and the options
    in_keys: str = ""  # that, and the ids of version 3
    delivery: Delivery = "start"
    pending: PendingHash | None = None
    problem: str = ""


class UnprovenLoad(Record):
    """The fingerprints of an engine's files before a start, kept until they are compared after the load."""

    keys: KeyPlan
    user: str | None
    files: Fingerprints
    uses_pool: bool
    plugin: str = ""
    running_id: str = ""  # of the weights in its keys
    changed: str = ""  # a file that was seen to differ
    hashed: WeightFiles = {}  # noqa: RUF012 - the files whose hashes its keys have had from the start


class _IdentitiesRecord(Record):
    started: dict[str, tuple[str, WeightsIdentity]] = {}  # noqa: RUF012 - unit -> its digest and identity
    files: dict[str, str] = {}  # noqa: RUF012 - stamp -> fingerprint, the last used ones last
    hashes: dict[str, str] = {}  # noqa: RUF012 - stamp -> hash of the whole file, likewise
    unproven: dict[str, UnprovenLoad] = {}  # noqa: RUF012 - by unit


class IdentityStore:
    """The store behind ``identities.json``: the engines' identities, unproven loads, and what was read of files."""

    def __init__(self, state_dir: Path, warn: Callable[[str], object]) -> None:
        self._file = StateFile(state_dir / IDENTITIES.name, IDENTITIES, warn)
        self._stored = self._file.load(_IdentitiesRecord.from_stored, _IdentitiesRecord())
        self.hasher = WeightHasher(self._stored.hashes, self.save)

    def identity_at_start(self, spec: UnitSpec) -> WeightsIdentity:
        """Returns the identity at the unit's last start; an empty one unless that start had this specification."""
        digest, identity = self._stored.started.get(spec.id, ("", WeightsIdentity()))
        return identity if digest == spec.digest else WeightsIdentity()

    def record(self, spec: UnitSpec, identity: WeightsIdentity) -> None:
        """Saves the identity of the unit's coming or current run."""
        self._stored.started[spec.id] = (spec.digest, identity)
        self.save()

    @property
    def unproven_loads(self) -> dict[str, UnprovenLoad]:
        """The live dict of the loads whose files have yet to be compared, by unit. Call ``save`` after changing it."""
        return self._stored.unproven

    def save(self) -> None:
        """Prunes the cached fingerprints and hashes to ``MAX_FILES``, and writes the file. A failure is suppressed."""
        for cache in (self._stored.files, self._stored.hashes):
            for stamp in list(cache)[:-MAX_FILES]:
                del cache[stamp]
        with suppress_and_log("save the identities of weights", StateError):  # a full disk stops no engine
            self._file.write(self._stored.model_dump(mode="json"))

    async def sample(self, keys: KeyPlan, user: str | None) -> SampledWeights:
        """Samples the weights and options as they are now; an error or timeout becomes the result's ``problem``.

        Child processes read the files, with the engine's rights and a deadline. Fingerprints are cached.
        """
        try:
            async with asyncio.timeout(READ_SECONDS):
                return await self._sample_with_options(keys, user)
        # The timeout is caught here too: ``TimeoutError`` is an ``OSError``, with an empty text.
        except (HostError, OSError) as error:
            why = str(error) or f"it took more than {READ_SECONDS:g} s to read {format_identity_paths(keys)}"
            return SampledWeights(problem=describe_unreadable(why))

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
        weights = (*keys.weights, *paths_in_options(in_file))
        revision = keys.revision or str(in_file.get("revision", ""))
        sampled = await self._sample_weight_files(weights, revision, keys, user)
        if keys.option_file:
            sampled.files[keys.option_file] = {".": short_hash(in_file)}
        unread_file = [keys.option_file, keys.image] if keys.option_file and text is None else []
        if unread_file and not keys.stated:
            unnamed = (*sampled.sources.unnamed, keys.option_file)
            sampled.sources = dataclasses.replace(sampled.sources, unnamed=unnamed)
        given = {name: value for name, value in long_rope_options.items() if value}
        sampled.options = short_hash(VERSION, keys.options, given, in_file, unread_file)
        return sampled

    async def _sample_weight_files(
        self, weights: tuple[str, ...], revision: str, keys: KeyPlan, user: str | None
    ) -> SampledWeights:
        """Returns the weights' id, fingerprints and sources. A stated id takes the place of all files.

        ``revision`` is that of the first of the weights, if they are on the hub.
        """
        if keys.stated:
            stated_id = short_hash(keys.stated)
            return SampledWeights(weights=stated_id, sources=WeightSources(parts=(stated_id,)))
        if not weights:
            return SampledWeights()
        paths = [path for path in weights if path.startswith("/")]
        revisions = {name: revision if name == weights[0] else "" for name in weights if name not in paths}
        commits = {name: each for name, each in revisions.items() if _COMMIT.fullmatch(each)}
        branch_files = {
            name: _locate_branch_file(keys.hub_cache, name, branch)
            for name, branch in revisions.items()
            if keys.hub_cache and name not in commits
        }
        states: WeightFiles = {path: {} for path in (*paths, *branch_files.values())}
        await sample_weights(states, self._stored.files, user)
        files = {path: {name: file.fingerprint for name, file in states[path].items()} for path in states}
        # Such a file is so short that its fingerprint has all of it.
        commits |= {name: files[path]["."] for name, path in branch_files.items() if "." in files[path]}
        found = {path: states[path] for path in paths if states[path]}
        sources = WeightSources(
            parts=tuple(commits.get(path, path) for path in weights),
            files=found,
            unnamed=tuple(path for path in weights if path not in found and path not in commits),
        )
        return SampledWeights(weights=_hash_samples(weights, files, keys.image), files=files, sources=sources)

    def fill_call(self, spec: UnitSpec, call: HttpCall) -> HttpCall:
        """Returns the HTTP call with the running engine's identity filled into the body.

        Raises ``UnitError`` if that identity is needed, and is lost or not done.
        """
        body = json.dumps(call.body)
        started = self.identity_at_start(spec)
        identity = started.in_keys
        if IDENTITY_MARK in body and not identity:
            hint = f"kvtierctl restart {spec.id} starts it with its L3"
            if started.pending:
                hint = "wait until its weights are hashed; kvtierctl status has the progress"
            raise UnitError(f"the keys of {spec.id} are not known", hint=hint, code="engine.keys-unknown")
        return call.model_copy(update={"body": json.loads(body.replace(IDENTITY_MARK, identity))})


def fill_identity(spec: UnitSpec, keys: KeyPlan, identity: str) -> UnitSpec:
    """Makes the model's link if any, and returns ``spec`` with the identity in it. The link may raise ``UnitError``."""
    if keys.link:
        link_path, model = keys.link
        _replace_model_link(Path(link_path).with_name(identity), model)
    argv = tuple(word.replace(IDENTITY_MARK, identity) for word in spec.argv)
    env = {name: value.replace(IDENTITY_MARK, identity) for name, value in spec.env.items()}
    return spec.model_copy(update={"argv": argv, "env": env, "planned_digest": spec.digest})


def describe_unreadable(why: str) -> str:
    """Returns the problem of an engine whose weights could not be read."""
    return f"shares no blocks until a restart can read its weights: {why[:200]!a}"


def _hash_samples(weights: tuple[str, ...], files: Fingerprints, image: str) -> str:
    """Returns the id of version 2, in which weights without files count by their name."""
    # Hosts compare this id, so its form must not change.
    parts: list[object] = []
    for path in weights:
        if path not in files:
            parts.append([path, False])  # a name, such as that on a model hub
        elif not files[path]:
            parts.append([path, image])  # not on this host, but perhaps in the image
        else:
            parts.append(files[path])
    return short_hash(parts)


def _locate_branch_file(hub_cache: str, name: str, branch: str) -> str:
    """Returns the file in which Hugging Face's library notes the commit that it has found for a branch or tag."""
    return f"{hub_cache}/models--{name.replace('/', '--')}/refs/{branch or 'main'}"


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
