"""Decides which new engine is a removed one under another name. Pure."""

import itertools
from collections.abc import Mapping, Sequence

from kvtierd.rollout.moves import ports_and_devices
from kvtierd.rollout.revision import Revision

_WEIGHTS_KEYS = (".engine.model", ".engine.weights_id", ".engine.image")


def pair_renamed(removed: Mapping[str, Revision], new: Sequence[Revision]) -> dict[str, str]:
    """Returns the successor of each removed engine that may wait for its turn. The others stop at once.

    A successor has the same model and role. An engine cannot wait if another new engine needs its ports or cards.
    """
    candidates = [
        (old, other) for old, other in itertools.product(removed.values(), new) if _can_replace(other, old)
    ]
    candidates.sort(key=lambda pair: -len(ports_and_devices(pair[0].spec) & ports_and_devices(pair[1].spec)))
    successors: dict[str, Revision] = {}
    for old, successor in candidates:
        if old.spec.id not in successors and successor not in successors.values():
            successors[old.spec.id] = successor

    # What each new engine needs beyond what its predecessor frees. It would wait for the holder, and that for it.
    needed = {revision.spec.id: ports_and_devices(revision.spec) for revision in new}
    for unit, successor in successors.items():
        needed[successor.spec.id] -= ports_and_devices(removed[unit].spec)
    needed_by_any = frozenset().union(*needed.values())
    return {
        unit: successor.spec.id
        for unit, successor in successors.items()
        if needed_by_any.isdisjoint(ports_and_devices(removed[unit].spec))
    }


def _can_replace(new: Revision, old: Revision) -> bool:
    """Returns whether both share a service and, for a prefill or decode engine, the weights and image."""
    if new.services.isdisjoint(old.services):
        return False
    # Prefill and decode engines hand each other KV, so they must get other weights together.
    has_same_weights = all(old.values.get(key) == new.values.get(key) for key in _WEIGHTS_KEYS)
    return old.role == "both" or has_same_weights
