"""Switches the symlinks through which engines load their weights, for a revision or for a way back."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path

from kvtierd.errors import HostError
from kvtierd.host.mounted_paths import LOOK_SECONDS, inspect_path
from kvtierd.host.sandbox import run_outside
from kvtierd.host.view import HostView

type PathsByUnit = Mapping[str, Mapping[str, str]]
"""Where each path of an engine's weights led at its last start."""


@dataclasses.dataclass(frozen=True, slots=True)
class LinkChange:
    """What some links are to lead to, and what that changes on this host.

    Attributes:
        targets, earlier: By link, the real path that it is to lead to, and the one that engines have loaded.
        relinked: The engines that have loaded something else.
    """

    targets: dict[str, str] = dataclasses.field(default_factory=dict)
    earlier: dict[str, str] = dataclasses.field(default_factory=dict)
    relinked: frozenset[str] = frozenset()


async def plan_links(wanted: Mapping[str, str], loaded: PathsByUnit) -> LinkChange:
    """Returns the change to these targets, which may be relative to their links. Raises ``HostError``.

    A link that no engine loads is left out unless both it and its target are there.
    """
    targets = {}
    earlier = {}
    relinked = set()
    for link, named in wanted.items():
        uses = [
            (unit, path.removeprefix(link), real_path)
            for unit, paths in loaded.items()
            for path, real_path in paths.items()
            if Path(path).is_relative_to(link)
        ]
        now = await find_real_path(link)
        target = await find_real_path(Path(link).parent / named)
        if not uses and not (now and target):
            continue
        if not await _can_be_switched(link):
            hint = "give the new weights a path of their own in model"
            raise HostError(f"{link} is no symlink", hint=hint, code="weights.no-link")
        targets[link] = target
        earlier[link] = now
        for unit, below, real_path in uses:
            if not target or not (after := await find_real_path(target + below)):
                hint = "copy the weights to that host"
                raise HostError(
                    f"{Path(link).parent / named}{below} is missing", hint=hint, code="weights.missing"
                )
            if after != real_path:
                relinked.add(unit)
                # On a shared mount, another host may have been first.
                earlier[link] = real_path.removesuffix(below)
    return LinkChange(targets, earlier, frozenset(relinked))


async def find_link_back(path: str, earlier_target: str) -> dict[str, str]:
    """Returns the link and its target by which the path would lead there again; nothing if there is none."""
    link = Path(path)
    target = Path(earlier_target)
    while link != target and await find_real_path(target):
        if await _can_be_switched(link):
            return {str(link): str(target)}
        if link.name != target.name:
            break
        link = link.parent
        target = target.parent
    return {}


async def switch_links(view: HostView, targets: Mapping[str, str]) -> None:
    """Replaces each link that leads elsewhere, in one step, so that no start misses it. Raises ``HostError``."""
    for link, target in targets.items():
        if not target or await find_real_path(link) == target:
            continue
        # Relative, since a container may see the directory under another name.
        argv = ["ln", "--symbolic", "--force", "--no-target-directory", "--relative", "--", target, link]
        result = await run_outside(view, argv, timeout_seconds=2 * LOOK_SECONDS)
        if not result.ok:
            hint = f"make it lead to {target}"
            raise HostError(
                f"{link} cannot be switched", why=result.describe(), hint=hint, code="weights.not-switched"
            )


async def find_real_path(path: str | Path) -> str:
    """Returns where the path leads; "" if nowhere. Raises ``HostError`` if its mount hangs."""
    return (await inspect_path(str(path))).real_path


async def _can_be_switched(path: str | Path) -> bool:
    """Returns whether the path is in a directory that exists, and is a symlink or leads nowhere."""
    directory = await find_real_path(Path(path).parent)
    return bool(directory) and await find_real_path(path) != str(Path(directory, Path(path).name))
