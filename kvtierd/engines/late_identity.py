"""Completes the identity of engines that already serve, and then gives them the pool.

Such an engine has a guard, which takes the identity from a file, or gets its L3 attached. Without a daemon neither
happens, so it stays without the pool. Its files are hashed once it has loaded them, so that the disk is first the engine's.
"""

import asyncio
import collections
import dataclasses
import os
import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path

from kvtierd.base.files import write_atomic
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import UNNAMED_WEIGHTS
from kvtierd.engines.identity_rules import PartnerReports, complete_identity, why_not_complete, why_not_save
from kvtierd.engines.partners import Partners
from kvtierd.errors import HostError, StateError, UnitError
from kvtierd.host.weight_readers import WeightFiles
from kvtierd.node.state import Node
from kvtierd.node.stores.detached_engines import WEIGHTS_HASH
from kvtierd.node.stores.identities import (
    IdentityStore,
    PendingHash,
    WeightsIdentity,
    describe_unreadable,
)
from kvtierd.plan.engines.identity import format_identity_file
from kvtierd.plan.model import IDENTITY_FILE_NAME, UnitSpec

IDLE_WAIT_SECONDS = 600.0  # for a moment without requests, in each try to attach
ATTACH_PAUSE_SECONDS = 60.0  # after a try that has failed

AttachL3 = Callable[[str, float], Awaitable[None]]
"""Attaches a unit's L3, and waits so many seconds for it to be idle. Raises ``UnitError``."""


class LateIdentities:
    """Hashes the weights of running engines, waits for their partners' hashes, and delivers the identity.

    Before each start, ``end_last_run`` and then ``begin`` are called.

    Attributes:
        waits: By unit, why a running engine does not have the pool yet, as what follows its name in a note.
    """

    def __init__(
        self, node: Node, identities: IdentityStore, partners: Partners, attach_l3: AttachL3
    ) -> None:
        self._node = node
        self._identities = identities
        self._partners = partners
        self._attach_l3 = attach_l3
        self._jobs: dict[str, Job] = collections.defaultdict(
            lambda: Job("complete the identity of an engine")
        )
        self._file_texts: dict[str, str] = {}  # by unit, what this daemon has last written; "": removed
        self.waits: dict[str, str] = {}

    async def end_last_run(self, unit_id: str) -> None:
        """Ends the work for the unit's last run, whose result must not be taken for the next run's."""
        await self._jobs[unit_id].close()

    def begin(self, spec: UnitSpec, started: WeightsIdentity) -> None:
        """Removes the file of the last run, records the identity of the coming one, and delivers that if it is done.

        Raises ``UnitError`` if the file cannot be removed.
        """
        self._file_texts.pop(spec.id, None)
        if spec.pool_guard is not None:
            try:
                self._update_file(spec, "")
            except OSError as error:
                raise UnitError(
                    f"the identity of its last run, {self._locate_file(spec)}, cannot be removed: {error.strerror}",
                    why="its guard would save blocks under the keys of that run's weights",
                    hint="remove it; the start is tried again",
                    code="engine.identity-file",
                ) from error
        self._identities.record(spec, started)
        if started.delivery == "guard" and started.pending is None:
            self._note_wait(spec.id, self._advance(spec))

    def run_round(self, engines: list[UnitSpec]) -> None:
        """Takes each running engine a step towards its pool, and updates ``waits``."""
        self.waits = {}
        running = set()
        for spec in map(self._node.supervisor.running_spec, engines):
            view = self._node.view(spec.id)
            if view is not None and view.pid is not None and spec.kv_keys and spec.kv_keys.weights:
                running.add(spec.id)
                self._note_wait(spec.id, self._advance(spec))
        for unit_id in self._jobs.keys() - running:
            self._jobs[unit_id].cancel()

    def cancel(self) -> None:
        for job in self._jobs.values():
            job.cancel()

    def collect_reports(self, spec: UnitSpec) -> PartnerReports:
        """Returns what the engine's partners have reported of their weights."""
        partners = self._partners
        return PartnerReports(
            partners.keys_of(spec), partners.keys_of_parts(spec), partners.keys_of_prefill(spec)
        )

    def _note_wait(self, unit_id: str, wait: str | None) -> None:
        if wait:
            self.waits[unit_id] = wait

    def _advance(self, spec: UnitSpec) -> str | None:
        """Takes the steps that are due, and returns why the engine does not have the pool, or ``None``."""
        started = self._identities.identity_at_start(spec)
        if started.delivery == "start":
            return self._describe_lost_record(spec, started)
        if started.delivery == "attach":
            started = self._mark_as_detached(spec, started)
        if not started.in_keys:
            wait = self._work_on_identity(spec, started)
            if wait:
                return None if started.delivery == "none" else f"has no pool {wait}"
            started = self._identities.identity_at_start(spec)
        if started.delivery == "guard":
            return self._deliver_to_guard(spec, started)
        return self._deliver_by_attach(spec)

    def _describe_lost_record(self, spec: UnitSpec, started: WeightsIdentity) -> str | None:
        """Returns a note for an engine whose guard waits for an identity of which no record is left."""
        if spec.pool_guard is None or started.in_keys or os.path.lexists(self._locate_file(spec)):
            return None
        return (
            f"has no pool, since the record of its start is lost; run kvtierctl restart {unit_name(spec.id)}"
        )

    def _work_on_identity(self, spec: UnitSpec, started: WeightsIdentity) -> str | None:
        """Starts the hash if that is due, or records the whole identity. Returns what is still awaited, or ``None``."""
        if started.pending is not None:
            has_loaded = spec.id not in self._identities.unproven_loads
            if has_loaded:
                self._jobs[spec.id].start(self._hash_weights, spec, started.pending)
            progress = self._identities.hasher.describe_progress(started.pending.sources.files)
            return f"until its weights are hashed ({progress})"
        if unheard := self._partners.unheard_nodes(spec):
            return f"until its part on {unheard[0]} is heard from"
        reports = self.collect_reports(spec)
        is_head = self._node.spanned_nodes(spec)[:1] == (self._node.name,)
        if why := why_not_complete(reports, is_head=is_head):
            return why
        self._identities.record(spec, complete_identity(started, reports, make_private_id()))
        return None

    async def _hash_weights(self, spec: UnitSpec, pending: PendingHash) -> None:
        """Hashes the files as they were before the start, and records their id, or that they have none."""
        identities = self._identities
        try:
            # A link may have been switched during the load, to files with the same samples.
            now = await identities.sample(pending.keys, pending.user)
            if _list_stamps(now.sources.files) != _list_stamps(pending.sources.files):
                raise HostError(now.problem or "they were changed or touched after its start")
            hashed = await identities.hasher.add_hashes(pending.sources.files, pending.user)
            whole_id = pending.sources.whole_id(hashed)
            problem = ""
        except HostError as error:
            whole_id = UNNAMED_WEIGHTS
            problem = describe_unreadable(error.message)
        started = identities.identity_at_start(spec)
        identities.record(
            spec, dataclasses.replace(started, weights_v3=whole_id, problem=problem, pending=None)
        )
        self._node.supervisor.wake()

    # -- through the guard

    def _deliver_to_guard(self, spec: UnitSpec, started: WeightsIdentity) -> str | None:
        """Writes or removes the guard's file, and returns why the engine does not have all of the pool, or ``None``."""
        reports = self.collect_reports(spec)
        is_private = not started.covered_v3
        if is_private and reports.parts:
            # Each part would have keys of its own, and fail to load what another has found.
            return "has no pool, since the weights of one of its parts cannot be named"
        if self._partners.unheard_nodes(spec):
            return None  # this daemon is new, and leaves the file as the last one had it
        why = why_not_save(started, reports)
        text = format_identity_file(started.provisional, started.in_keys)
        try:
            self._update_file(spec, "" if why else text)
        except (OSError, StateError) as error:
            return f"has no pool, since {self._locate_file(spec)} cannot be written: {error}"
        return f"saves nothing to the pool {why}" if why else None

    def _update_file(self, spec: UnitSpec, text: str) -> None:
        """Gives the guard's file this text, or removes it for "". Raises ``OSError`` or ``StateError``."""
        if self._file_texts.get(spec.id) == text:
            return
        if text:
            write_atomic(self._locate_file(spec), text.encode())
        else:
            self._locate_file(spec).unlink(missing_ok=True)
        self._file_texts[spec.id] = text

    def _locate_file(self, spec: UnitSpec) -> Path:
        # Directly in the work directory: the engine's user could replace a subdirectory by a link.
        return self._node.state_dir / "engines" / spec.name / IDENTITY_FILE_NAME

    # -- by attaching L3

    def _mark_as_detached(self, spec: UnitSpec, started: WeightsIdentity) -> WeightsIdentity:
        """Records once that the new run has no L3. From then on, an operator's detach or attach overrules that mark."""
        with suppress_and_log(f"store that {spec.id} has no L3", StateError):
            self._node.detached.set_detached(spec.id, self._node.supervisor.instance(spec.id), WEIGHTS_HASH)
        marked = dataclasses.replace(started, delivery="attach-marked")
        self._identities.record(spec, marked)
        return marked

    def _deliver_by_attach(self, spec: UnitSpec) -> str | None:
        """Starts to attach an L3 that was left out for the hash, and returns a note until that is done."""
        detached = self._node.detached
        is_detached = detached.is_detached(spec.id, self._node.supervisor.instance(spec.id))
        if not is_detached or detached.detached_by(spec.id) != WEIGHTS_HASH:
            return None
        self._jobs[spec.id].start(self._try_to_attach, spec.id)
        return (
            "has no pool until its L3 is attached, at a moment without requests;"
            f" if none comes, run kvtierctl restart {unit_name(spec.id)}"
        )

    async def _try_to_attach(self, unit_id: str) -> None:
        try:
            await self._attach_l3(unit_id, IDLE_WAIT_SECONDS)
        except UnitError:  # the switch has added an event
            await asyncio.sleep(ATTACH_PAUSE_SECONDS)


def make_private_id() -> str:
    """Returns an identity that no other run has."""
    return secrets.token_hex(12)


def _list_stamps(files: WeightFiles) -> set[tuple[str, str, str]]:
    return {(path, name, file.stamp) for path, by_name in files.items() for name, file in by_name.items()}
