"""Chooses the earlier entry that a way back returns to, and finds what that takes beside its files."""

import asyncio
import dataclasses
import shlex
from pathlib import Path

from kvtierd.base.wording import unit_name
from kvtierd.errors import HostError, SettingsError
from kvtierd.host.containers import image_id
from kvtierd.node.history.entries import Entry, SettingsHistory, voters_of
from kvtierd.node.history.reading import EDIT_BY_HAND_HINT
from kvtierd.plan.units import engine_id
from kvtierd.rollout.weight_links import find_link_back, find_real_path
from kvtierd.settings import Settings
from kvtierd.settings.copies import contents_by_path, read_settings_files

OTHER_SETTINGS_HINT = (
    "kvtierctl history shows the settings that are kept, and rollback --to ID returns to any of them"
)


@dataclasses.dataclass(slots=True)
class WayBack:
    """An earlier entry, and how the host's weights and images differ from it.

    Attributes:
        links: The targets that links must get again.
        lost_weights: By unit, why it cannot get its weights back, with the remedy.
        leftovers: Sentences about all that only an operator can take back.
    """

    entry: Entry
    links: dict[str, str] = dataclasses.field(default_factory=dict)
    lost_weights: dict[str, str] = dataclasses.field(default_factory=dict)
    leftovers: list[str] = dataclasses.field(default_factory=list)

    @property
    def differs(self) -> bool:
        return bool(self.links or self.leftovers)

    def refuse_wrong_weights_id(self, settings: Settings) -> None:
        """Raises ``SettingsError`` if an engine would start with the entry's ``weights_id`` and other weights."""
        for engine in settings.engine:
            if engine.weights_id and (why := self.lost_weights.get(engine_id(engine.name))):
                raise SettingsError(
                    f"engine {engine.name} would get its earlier weights_id with other weights; nothing was changed",
                    why="it would load the blocks of the earlier weights, and answer wrongly",
                    hint=f"{why}, then kvtierctl rollback --to {self.entry.id}",
                    code="rollback.other-weights",
                )


async def plan_way_back(history: SettingsHistory, entry_id: int) -> WayBack:
    """Returns the way back to this entry. Raises ``SettingsError`` if it is not kept."""
    entry = history.entry(entry_id)
    if entry is None:
        message = f"no settings with the id {entry_id} are kept"
        raise SettingsError(message, hint=OTHER_SETTINGS_HINT, code="rollback.no-such-id")
    way = WayBack(entry)
    in_force = history.in_force
    for unit, loaded in entry.engines.items():
        for path, target in loaded.paths.items():
            if why := await _add_link(way, path, target):
                way.lost_weights[unit] = why
        changes = [way.lost_weights.get(unit, "")]
        last = in_force.engines.get(unit, loaded).model_copy(update={"images": {}})
        # Under other settings, other weights are no surprise.
        if entry.digest == in_force.digest and last.paths == loaded.paths and last.differs_from(loaded):
            where = ", ".join(loaded.paths.values())
            changes.append(f"it was last started with other weights; see that {where} has the earlier files")
        changes += [await asyncio.to_thread(_describe_moved_tag, *item) for item in loaded.images.items()]
        name = unit_name(unit)
        way.leftovers += [f"{name}: {change}, then kvtierctl restart {name}" for change in changes if change]
    return way


async def choose_way_back(history: SettingsHistory, main_file: Path, *, last_good: bool) -> WayBack:
    """Returns the way to the newest good entry, or else back from the last change. Raises ``SettingsError``."""
    targets = history.good if last_good else history.rollback_targets
    why = "settings are kept once every unit has been ready with them, unless their verdict was bad"
    if not last_good and history.entry(history.returned_to):
        return await plan_way_back(history, history.returned_to)  # a second rollback only finishes the first
    if targets:
        newest = await plan_way_back(history, targets[-1].id)
        if (
            last_good
            or not newest.entry.is_same_as(history.in_force)
            or _has_new_edit(main_file, targets[-2:])
        ):
            return newest
        previous = await plan_way_back(history, targets[-2].id) if len(targets) > 1 else None
        is_moved_back = (
            previous and not previous.differs and previous.entry.find_other_contents(newest.entry.engines)
        )
        # A link or tag that has moved since is the last change, unless it has moved back.
        if newest.differs and not is_moved_back:
            return newest
        if previous is not None:
            return previous
        why = "the settings in force are the only ones that have proved good on this node"
    raise SettingsError(
        "there are no earlier settings to return to; nothing was changed",
        why=why,
        hint=EDIT_BY_HAND_HINT,
        code="rollback.no-earlier",
    )


def describe_changed_voters(history: SettingsHistory, settings: Settings) -> list[str]:
    """Returns one sentence, with the remedy, if the daemon uses other voters than these settings.

    The list is empty if the voters are the same, or either side has none.
    """
    earlier = voters_of(settings)
    if not earlier or not history.voters or earlier == history.voters:
        return []
    removed = sorted(set(history.voters) - {peer.name for peer in settings.cluster.peers})
    command = " --removed ".join(["kvtierctl voters accept", *removed])
    sentence = (
        f"the voters are {', '.join(history.voters)}, and were {', '.join(earlier)}; roll back on every node,"
        f" stop kvtierd on every old and new voter, run {command} on each, and start them"
    )
    return [sentence]


def _has_new_edit(main_file: Path, last_entries: list[Entry]) -> bool:
    """A file that is back at its previous version is no new edit: a node that shares it has restored it."""
    present = read_settings_files(main_file)
    versions = [contents_by_path(main_file, entry.files) for entry in last_entries]
    return any(
        all(present.get(path, "absent") != version.get(path, "absent") for version in versions)
        for path in {*present, *versions[-1]}
    )


async def _add_link(way: WayBack, path: str, earlier_target: str) -> str:
    """Adds the link by which the path leads to its earlier target again. Returns why that cannot be done, or ""."""
    try:
        if (target := await find_real_path(path)) == earlier_target:
            return ""
        link = await find_link_back(path, earlier_target)
    except HostError:
        return f"{path} does not answer; check its mount, and that it leads to {earlier_target}"
    # Engines that had loaded two targets of one link cannot both get theirs.
    if link and all(way.links.setdefault(name, to) == to for name, to in link.items()):
        return ""
    return f"{path} leads to {target or 'nothing'}, and led to {earlier_target}; bring those weights back"


def _describe_moved_tag(image: str, earlier_id: str) -> str:
    """Returns a sentence, with the remedy, if the tag names another image or cannot be checked; else ""."""
    command = shlex.join(["docker", "tag", earlier_id, image])
    try:
        present_id = image_id(image)
    except HostError as error:
        return f"the image {image} cannot be checked ({error.message}); if its tag has moved, run {command}"
    return "" if present_id == earlier_id else f"the tag {image} names another image now; run {command}"
