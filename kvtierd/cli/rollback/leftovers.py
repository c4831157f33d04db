"""Names what has changed outside the settings files, which a rollback cannot take back."""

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

PATH_TIMEOUT_SECONDS = 10.0


def describe_changed_engines(history: SettingsHistory, entry: GoodSettings) -> list[str]:
    """Returns a sentence, with the remedy, for each weights path or image that has changed since the entry.

    A path or image that cannot be checked gets a sentence too. If the entry is in force, so does an engine that
    ``history`` records with other weights at the same path.
    """
    sentences = []
    for unit, loaded in entry.engines.items():
        changes = [_describe_link_with_timeout(path, target) for path, target in loaded.paths.items()]
        weights_ids = {loaded.weights_id, history.weights_ids.get(unit, "")} - {""}
        # Under other settings, other weights are no surprise.
        if entry.digest == history.in_force and len(weights_ids) > 1 and not any(changes):
            where = ", ".join(loaded.paths.values())
            changes.append(f"it was last started with other weights; see that {where} has the earlier files")
        changes += [_describe_moved_tag(image, earlier_id) for image, earlier_id in loaded.images.items()]
        name = unit_name(unit)
        sentences += [f"{name}: {change}, then kvtierctl restart {name}" for change in changes if change]
    return sentences


def is_moved_back(newer: GoodSettings, older: GoodSettings) -> bool:
    """Returns whether a link or tag that was moved between these entries has the older target again."""
    for unit, old in older.engines.items():
        new = newer.engines.get(unit, old)
        for path, target in old.paths.items():
            if new.paths.get(path, target) != target and not _describe_link_with_timeout(path, target):
                return True
        for image, old_id in old.images.items():
            if new.images.get(image, old_id) != old_id and not _describe_moved_tag(image, old_id):
                return True
    return False


def refuse_wrong_weights_id(entry: GoodSettings, settings: Settings) -> None:
    """Raises ``SettingsError`` if an engine would start with the entry's ``weights_id`` and other weights.

    Checks only engines that set ``weights_id``. Weights are other if their path leads elsewhere now, or hangs.
    """
    for engine in settings.engine:
        loaded = entry.engines.get(engine_id(engine.name))
        if loaded is None or not engine.weights_id:
            continue
        for path, target in loaded.paths.items():
            if change := _describe_link_with_timeout(path, target):
                raise SettingsError(
                    f"engine {engine.name} would get its earlier weights_id with other weights; nothing was changed",
                    why="it would load the blocks of the earlier weights, and answer wrongly",
                    hint=f"{change}, then kvtierctl rollback --to {entry.id}",
                    code="rollback.other-weights",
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


def _describe_link_with_timeout(path: str, earlier_target: str) -> str:
    """Returns how the path's target has changed, or that the path does not answer in time; "" if unchanged."""
    answers = [f"{path} does not answer; check its mount, and that it leads to {earlier_target}"]
    # A daemon thread, because one that hangs in a dead mount must not keep kvtierctl from ending.
    thread = threading.Thread(
        target=lambda: answers.append(_describe_moved_link(path, earlier_target)), daemon=True
    )
    thread.start()
    thread.join(PATH_TIMEOUT_SECONDS)
    return answers[-1]


def _describe_moved_link(path: str, earlier_target: str) -> str:
    """Returns how the path's target has changed, with the remedy; "" if unchanged."""
    target = os.path.realpath(path)
    if target == earlier_target:
        return ""
    change = f"{path} leads to {target}, and led to {earlier_target}"
    if not os.access(earlier_target, os.F_OK) or earlier_target == path:
        return f"{change}, where those weights no longer are; bring them back"
    if os.path.islink(Path(path)):  # noqa: PTH114 - Path.is_symlink can raise
        return f"{change}; run {shlex.join(['ln', '-sfn', earlier_target, str(Path(path))])}"
    return f"{change}; make it lead there again"


def _describe_moved_tag(image: str, earlier_id: str) -> str:
    """Returns a sentence, with the remedy, if the tag names another image or cannot be checked; else ""."""
    command = shlex.join(["docker", "tag", earlier_id, image])
    try:
        present_id = image_id(image)
    except HostError as error:
        return f"the image {image} cannot be checked ({error.message}); if its tag has moved, run {command}"
    return "" if present_id == earlier_id else f"the tag {image} names another image now; run {command}"
