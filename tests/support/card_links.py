"""Takes the link of an emulated card down and up again. ``set_card_link`` says what that does on each protocol."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from kvtierd.workload.demo import DemoNode
from tests.support.delays import set_card_link
from tests.support.real_tier import RealTier


@contextlib.contextmanager
def link_down(place: RealTier | DemoNode, pid: int) -> Iterator[None]:
    """Keeps the card of process ``pid`` without a link for the block. ``place`` is what has started the process."""
    root = _emulation_root(place)
    set_card_link(root, pid, is_up=False)
    try:
        yield
    finally:
        set_card_link(root, pid, is_up=True)


def _emulation_root(place: RealTier | DemoNode) -> Path:
    return place.root if isinstance(place, RealTier) else place.directory / "run" / "emulation"
