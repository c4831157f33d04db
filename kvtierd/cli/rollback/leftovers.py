"""Names what has changed outside the settings files, which a rollback cannot take back."""

from __future__ import annotations

import os
import shlex
import threading
from pathlib import Path

from kvtierd.base.wording import unit_name
from kvtierd.errors import HostError, SettingsError
from kvtierd.host.containers import image_id
from kvtierd.plan.units import engine_id
from kvtierd.rollout.good_settings import GoodSettings, SettingsHistory, voters_of
from kvtierd.settings import Settings

LOOK_SECONDS = 10.0


def changed_engines(history: SettingsHistory, entry: GoodSettings) -> list[str]:
    """A sentence, with the way back, for all weights and images that are not those that the entry ran with."""
    sentences = []
    for unit, loaded in entry.engines.items():
        changes = [_within_deadline(path, target) for path, target in loaded.paths.items()]
        weights_ids = {loaded.weights_id, history.weights_ids.get(unit, "")} - {""}
        # Under other settings, other weights are no surprise.
        if entry.digest == history.in_force and len(weights_ids) > 1 and not any(changes):
            where = ", ".join(loaded.paths.values())
            changes.append(f"it was last started with other weights; see that {where} has the earlier files")
        changes += [_moved_tag(image, earlier_id) for image, earlier_id in loaded.images.items()]
        name = unit_name(unit)
        sentences += [f"{name}: {change}, then kvtierctl restart {name}" for change in changes if change]
    return sentences


def is_moved_back(newer: GoodSettings, older: GoodSettings) -> bool:
    """Whether a link or tag that was moved between these entries is at its older place again."""
    for unit, old in older.engines.items():
        new = newer.engines.get(unit, old)
        for path, target in old.paths.items():
            if new.paths.get(path, target) != target and not _within_deadline(path, target):
                return True
        for image, old_id in old.images.items():
            if new.images.get(image, old_id) != old_id and not _moved_tag(image, old_id):
                return True
    return False


def refuse_wrong_weights_id(entry: GoodSettings, settings: Settings) -> None:
    """Raises ``SettingsError`` if an engine would start with the entry's ``weights_id`` and other weights."""
    for engine in settings.engine:
        loaded = entry.engines.get(engine_id(engine.name))
        if loaded is None or not engine.weights_id:
            continue
        for path, target in loaded.paths.items():
            if change := _within_deadline(path, target):
                raise SettingsError(
                    f"engine {engine.name} would get its earlier weights_id with other weights; nothing was changed",
                    why="it would load the blocks of the earlier weights, and answer wrongly",
                    hint=f"{change}, then kvtierctl rollback --to {entry.id}",
                    code="rollback.other-weights",
                )


def changed_voters(history: SettingsHistory, settings: Settings) -> list[str]:
    """A sentence if the daemon goes by other voters than those of these settings."""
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


def _within_deadline(path: str, earlier_target: str) -> str:
    answers = [f"{path} does not answer; check its mount, and that it leads to {earlier_target}"]
    # A daemon thread, because one that hangs in a dead mount must not keep kvtierctl from ending.
    thread = threading.Thread(target=lambda: answers.append(_moved_link(path, earlier_target)), daemon=True)
    thread.start()
    thread.join(LOOK_SECONDS)
    return answers[-1]


def _moved_link(path: str, earlier_target: str) -> str:
    target = os.path.realpath(path)
    if target == earlier_target:
        return ""
    change = f"{path} leads to {target}, and led to {earlier_target}"
    if not os.access(earlier_target, os.F_OK) or earlier_target == path:
        return f"{change}, where those weights no longer are; bring them back"
    if os.path.islink(Path(path)):  # noqa: PTH114 - Path.is_symlink can raise
        return f"{change}; run {shlex.join(['ln', '-sfn', earlier_target, str(Path(path))])}"
    return f"{change}; make it lead there again"


def _moved_tag(image: str, earlier_id: str) -> str:
    command = shlex.join(["docker", "tag", earlier_id, image])
    try:
        present_id = image_id(image)
    except HostError as error:
        return f"the image {image} cannot be checked ({error.message}); if its tag has moved, run {command}"
    return "" if present_id == earlier_id else f"the tag {image} names another image now; run {command}"
