"""Finds the identity of an engine's weights, fills it in at a start, and stores what each engine was started with."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import secrets
import sys
from collections.abc import Callable
from pathlib import Path

from kvtierd.base.accounts import file_owner
from kvtierd.base.openat import open_directory
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import IDENTITIES
from kvtierd.base.tasks import suppressed
from kvtierd.errors import HostError, StateError, UnitError
from kvtierd.host import weight_samples
from kvtierd.plan.keys import short_hash
from kvtierd.plan.model import IDENTITY_MARK, HttpCall, KeyPlan, UnitSpec
from kvtierd.plan.record import Record

READ_SECONDS = 300.0
MAX_FILES = 10_000


@dataclasses.dataclass(slots=True)
class WeightsIdentity:
    """What was found out about an engine's weights."""

    weights: str = ""  # the id of the engine's own weights; "": they could not be read
    problem: str = ""
    by_name: bool = False  # the host does not have all of its files
    shared: str = ""  # the id of its weights together with its partners'
    in_keys: str = ""  # both, and the options


class _Stored(Record):
    started: dict[str, tuple[str, WeightsIdentity]] = {}  # noqa: RUF012 - unit -> its digest and identity
    files: dict[str, str] = {}  # noqa: RUF012 - stamp -> fingerprint, the last used ones last


class Identities:
    """Keeps ``identities.json``."""

    def __init__(self, state_dir: Path, warn: Callable[[str], object]) -> None:
        self._file = StateFile(state_dir / IDENTITIES.name, IDENTITIES, warn)
        self._stored = self._file.load(_Stored.from_stored, _Stored())

    def started(self, spec: UnitSpec) -> WeightsIdentity:
        """Returns the identity at the unit's last start, if it was started with this specification."""
        digest, identity = self._stored.started.get(spec.id, ("", WeightsIdentity()))
        return identity if digest == spec.digest else WeightsIdentity()

    async def read(self, keys: KeyPlan, user: str | None) -> WeightsIdentity:
        """Samples the weights as they are now. A child process reads them, with the engine's rights and a deadline."""
        if keys.stated or not keys.weights:
            return WeightsIdentity(weights=short_hash(keys.stated) if keys.stated else "")
        files: dict[str, dict[str, str]] = {path: {} for path in keys.weights if path.startswith("/")}
        try:
            async with asyncio.timeout(READ_SECONDS):
                await self._sample(files, user)
        # The timeout is caught here too: ``TimeoutError`` is an ``OSError``, with an empty text.
        except (HostError, OSError) as error:
            why = str(error)[:200] or f"that took more than {READ_SECONDS:g} s"
            return WeightsIdentity(problem=f"shares no blocks until a restart can read its weights: {why!a}")
        # What is hashed here goes into the keys. Any change of its form makes the stored blocks unreachable.
        parts: list[object] = []
        for path in keys.weights:
            if path not in files:
                parts.append([path, False])  # a name, such as that on a model hub
            elif not files[path]:
                parts.append([path, keys.image])  # not on this host, but perhaps in the image
            else:
                parts.append(files[path])
        all_sampled = all(files.get(path) for path in keys.weights)
        identity = WeightsIdentity(weights=short_hash(parts), by_name=not all_sampled)
        absent = [path[:200] for path in files if not files[path]]
        if absent:
            identity.problem = (
                f"has only a name in its keys, since {absent[0]!a} is not found; set weights_id"
            )
        return identity

    async def _sample(self, files: dict[str, dict[str, str]], user: str | None) -> None:
        """Fills ``files``, for each of its paths, with the fingerprint of each file by name."""
        account = file_owner(user)
        cache = self._stored.files
        pipe = asyncio.subprocess.PIPE
        ids = [*account.owner, *account.process["extra_groups"]] if account else []
        command = (sys.executable, "-I", "-S", weight_samples.__file__)
        child = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
        assert child.stdin and child.stdout and child.stderr  # noqa: PT018 - they are pipes
        try:
            # ``host.weight_samples`` unpacks this list, and writes the lines read below, by position.
            child.stdin.write(json.dumps([list(files), cache, ids]).encode())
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

    def fill(self, spec: UnitSpec, keys: KeyPlan, sampled: WeightsIdentity, shared: str) -> UnitSpec:
        """Records a start and returns the specification with the identity filled in.

        If the weights could not be read, the engine gets keys that no other has.
        """
        identity = short_hash(sampled.weights or secrets.token_hex(), shared, keys.options)
        self._stored.started[spec.id] = (
            spec.digest,
            dataclasses.replace(sampled, shared=shared, in_keys=identity),
        )
        for stamp in list(self._stored.files)[:-MAX_FILES]:
            del self._stored.files[stamp]
        with suppressed("save the identities of weights", StateError):  # a full disk stops no engine
            self._file.write(self._stored.model_dump(mode="json"))
        if keys.link:
            link_path, model = keys.link
            _link(Path(link_path).with_name(identity), model)
        argv = tuple(word.replace(IDENTITY_MARK, identity) for word in spec.argv)
        env = {name: value.replace(IDENTITY_MARK, identity) for name, value in spec.env.items()}
        return spec.model_copy(update={"argv": argv, "env": env, "planned_digest": spec.digest})

    def fill_call(self, spec: UnitSpec, call: HttpCall) -> HttpCall:
        """Returns the HTTP call with the running engine's identity filled in.

        Raises ``UnitError`` if that identity is needed and lost.
        """
        body = json.dumps(call.body)
        identity = self.started(spec).in_keys
        if IDENTITY_MARK in body and not identity:
            hint = f"kvtierctl restart {spec.id} starts it with its L3"
            raise UnitError(f"the keys of {spec.id} are not known", hint=hint, code="engine.keys-unknown")
        return call.model_copy(update={"body": json.loads(body.replace(IDENTITY_MARK, identity))})


def _link(link: Path, model: str) -> None:
    """Makes ``link`` the only symlink in its directory. Raises ``UnitError``."""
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
