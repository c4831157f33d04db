"""Finds out whether this host can take a text as its main settings file, and what that would change. Writes nothing."""

import asyncio
import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

from google.protobuf import json_format

from kvtierd.base.wording import join_names
from kvtierd.cluster.coordination import find_changed_shared_settings
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.applying.candidate import CandidatePlan
from kvtierd.node.state import Node
from kvtierd.plan.engines.identity import path_on_host
from kvtierd.plan.engines.pool_wait import spanned_nodes
from kvtierd.plan.units import engine_id
from kvtierd.revisions.ledger import Ledger
from kvtierd.revisions.main_file import are_revisions_allowed, digest_of, text_of, with_text
from kvtierd.revisions.model import NOT_ALLOWED, ClusterRevision, Effect, Obstacle, Preview
from kvtierd.rollout.records import RolloutRecord
from kvtierd.rollout.weight_links import LinkChange, plan_links
from kvtierd.settings import Settings
from kvtierd.settings.copies import FileCopy, copy_settings_files, load_copies
from kvtierd.units.unit_state import UnitState

CHECK_SECONDS = 300.0  # the other hosts wait for it


@dataclasses.dataclass(frozen=True, slots=True)
class CheckedChange:
    """A change that this host would accept.

    Attributes:
        files: The settings files as they were read, the main file first.
        main: What is to replace that file.
    """

    files: tuple[FileCopy, ...]
    main: FileCopy
    links: LinkChange
    cost: pb.ReloadReply
    effect: Effect
    served_names: frozenset[str]


class HostCheck:
    """Checks texts against this host's files, its cluster and its planner.

    Args:
        names_in_use: Returns the served names that clients ask for.
    """

    def __init__(
        self,
        node: Node,
        units: RolloutRecord,
        ledger: Ledger,
        applier: SettingsApplier,
        names_in_use: Callable[[], Collection[str]],
    ) -> None:
        self._node = node
        self._units = units
        self._ledger = ledger
        self._applier = applier
        self._names_in_use = names_in_use

    async def read_files(self) -> tuple[FileCopy, ...]:
        """Returns the settings files, the main file first. Raises ``ClusterError`` if this host allows no revisions."""
        file = self._node.settings_file
        if not await asyncio.to_thread(are_revisions_allowed, file):
            raise ClusterError(
                "this host does not allow revisions",
                hint="kvtierctl revisions allow, run there, lets the CA's key change its settings",
                code=NOT_ALLOWED,
            )
        try:
            return await asyncio.to_thread(copy_settings_files, file)
        except OSError as error:
            raise ClusterError(
                f"{error.filename or file} cannot be read",
                why=error.strerror or "",
                hint="kvtierctl rollback --last-good restores the settings there",
                code="revision.unreadable",
            ) from None

    def has_own_edits(self, main: FileCopy, revision: ClusterRevision) -> bool:
        """Returns whether the main file has values that neither this revision nor the last one here has brought."""
        known = self._ledger.written_digests or revision.known_files
        text = self._ledger.text_for(revision.content)
        digest = digest_of(text_of(main))
        return digest not in known and (text is None or digest != digest_of(text))

    async def check(
        self, files: tuple[FileCopy, ...], text: str, targets: Mapping[str, str], *, is_private: bool
    ) -> CheckedChange:
        """Returns what these links, and this text in place of the main file, would change. Raises ``KvtierError``."""
        node = self._node
        main = with_text(files[0], text, is_private=is_private)
        copies = (main, *files[1:])
        self._refuse_edited_drop_ins(files[1:])
        settings = await asyncio.to_thread(load_copies, node.settings_file, copies)
        self._refuse_shared_changes(settings)
        loaded = {unit: last.contents.real_paths for unit, last in self._units.loaded.items()}
        links = await plan_links(targets, loaded)
        self._refuse_wrong_weights_id(settings, links)
        try:
            async with asyncio.timeout(CHECK_SECONDS):
                cost, candidate = await self._applier.preview_plan(copies, links.relinked)
        except TimeoutError:
            raise ClusterError(
                f"no plan was made within {CHECK_SECONDS:g} s",
                hint="kvtierctl doctor there shows what hangs",
                code="revision.no-plan",
            ) from None
        for link, target in links.targets.items():
            if target != links.earlier[link]:
                cost.changed_settings.add(key=f"link {link}", old=links.earlier[link], new=target)
        units = self._units_that_run(cost)
        ties = tuple(sorted(set(self._find_ties(candidate, units)))) if candidate else ()
        names = candidate.revision.served_names.values() if candidate else ()
        effect = Effect(units=units, ties=ties, removes_units=bool(cost.removed_units))
        return CheckedChange(
            files, main, links, cost, effect, frozenset(name for each in names for name in each)
        )

    async def preview(self, draft: ClusterRevision) -> Preview:
        """Returns what the draft would do here, or what is against it."""
        preview = Preview()
        try:
            files = await self.read_files()
            is_known = bool(self._ledger.written_digests)
            preview = Preview(
                file_digest=digest_of(text_of(files[0])),
                has_own_edits=self.has_own_edits(files[0], draft) if is_known else None,
            )
            text = self._ledger.text_for(draft.content) or text_of(files[0])
            change = await self.check(
                files, text, self._ledger.links_for(draft.content), is_private=draft.is_private
            )
        except KvtierError as error:
            return preview.model_copy(update={"obstacle": Obstacle.of(error)})
        in_force = self._node.history.settings.in_force.snapshot
        served_now = (
            {name for names in in_force.served_names.values() for name in names} if in_force else set()
        )
        found = {
            "effect": change.effect,
            "links": tuple(change.links.targets),
            "cost": json_format.MessageToDict(change.cost),
            "names_in_use": tuple(sorted(served_now.intersection(self._names_in_use()))),
            "names_after": tuple(sorted(change.served_names)),
        }
        return preview.model_copy(update=found)

    def _refuse_edited_drop_ins(self, drop_ins: tuple[FileCopy, ...]) -> None:
        """Raises ``ClusterError`` if a drop-in has edits that nobody has applied, which may be half done."""
        if not self._node.settings_copies:
            return
        in_force, on_disk = (
            {(copy.drop_in, digest_of(text_of(copy))) for copy in copies}
            for copies in (self._node.settings_copies[1:], drop_ins)
        )
        if edited := sorted({name for name, _ in in_force ^ on_disk}):
            raise ClusterError(
                f"{join_names(edited)} in conf.d has edits that are not applied",
                hint="run kvtierctl apply there, or undo them",
                code="revision.edited-drop-in",
            )

    def _refuse_shared_changes(self, new: Settings) -> None:
        """Raises ``ClusterError`` for a change that hosts cannot take one after the other, with its recipe."""
        node = self._node
        old = node.settings
        if old.cluster.mode == "lease" and _voter_entries(old) != _voter_entries(new):
            raise ClusterError(
                "a revision cannot change the voters",
                why="the old and the new ones could each elect a master",
                hint="follow docs/recipes.md#replace-a-host, which ends with kvtierctl apply --cluster",
                code="revision.voters",
            )
        if keys := find_changed_shared_settings(old, new):
            raise ClusterError(
                f"a revision cannot change {join_names(keys)}",
                why="all nodes need the same at every moment",
                hint="follow docs/cluster.md#change-other-values on every host, then run kvtierctl apply --cluster",
                code="revision.shared-setting",
            )
        if pending := node.membership.describe_pending_change(new):
            raise ClusterError(
                f"a revision cannot restart kvtierd, and {pending.message}",
                hint="edit that on the host and restart its kvtierd, then run kvtierctl apply --cluster",
                code="revision.needs-restart",
            )

    def _refuse_wrong_weights_id(self, new: Settings, links: LinkChange) -> None:
        """Raises ``ClusterError`` if an engine's ``weights_id`` and the files under its path would not change together.

        The id would name other weights than on the peers, and blocks would give wrong answers.
        """
        node = self._node
        before = {engine.model: engine.weights_id for engine in node.settings.engine}
        kept = {(engine.model, engine.weights_id) for engine in node.settings.engine}
        for engine in (each for each in new.engine if not each.nodes or node.name in each.nodes):
            unit = engine_id(engine.name)
            path = Path(path_on_host(engine.model, engine.mounts))
            has_new_id = engine.model in before and (engine.model, engine.weights_id) not in kept
            if unit in links.relinked and engine.weights_id == self._units.loaded[unit].weights.stated:
                raise ClusterError(
                    f"engine {engine.name} would keep its weights_id with other weights",
                    why="the blocks of the old weights would give wrong answers",
                    hint="change weights_id in the same revision",
                    code="revision.weights-id",
                )
            if has_new_id and not any(map(path.is_relative_to, links.targets)):
                raise ClusterError(
                    f"engine {engine.name} would get another weights_id, and perhaps keep its files",
                    why="a host that still has the old files would share its blocks with those that have the new ones",
                    hint=f"add --link {path}=TARGET, or give the new weights a path of their own in model",
                    code="revision.weights-id",
                )

    def _units_that_run(self, cost: pb.ReloadReply) -> tuple[str, ...]:
        """Returns the changed units that would start. Those that an operator has stopped try nothing."""
        node = self._node
        if node.is_stopped:
            return ()
        stopped = {view.id for view in node.supervisor.views() if view.state is UnitState.STOPPED}
        return tuple(sorted({*cost.stale_units, *cost.new_units, *cost.changed_down_units} - stopped))

    def _find_ties(self, new: CandidatePlan, units: Collection[str]) -> Iterator[str]:
        """Yields a label for each thing that works only once other hosts have the change too."""
        node = self._node
        if new.settings.has_pool and node.incompatible_members(new.plan):
            yield "the pool"
        for spec in new.plan.units:
            if spec.id not in units or spec.kind != "engine":
                continue
            parts = spanned_nodes(spec, new.settings, node.plugins.drivers.get(spec.plugin or ""))
            if len(parts) > 1:
                yield f"the parts of {spec.id}"
            if spec.setup is None:
                continue  # a further part of an engine, which its head stands for
            old = node.plan.unit(spec.id) if node.plan is not None else None
            loaded_before = old and old.setup and (old.setup.model, old.setup.weights, old.setup.image)
            has_other_weights = loaded_before != (spec.setup.model, spec.setup.weights, spec.setup.image)
            if spec.setup.role != "both" and (has_other_weights or spec.id in new.origin.relinked):
                yield f"prefill and decode of {spec.setup.model}"


def _voter_entries(settings: Settings) -> set[tuple[str, str, bool]]:
    return {(peer.name, peer.address, peer.witness) for peer in settings.cluster.peers if peer.voter}
