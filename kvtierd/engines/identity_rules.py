"""Makes an engine's identity from its own and its partners' ids, and says when that must wait. Pure."""

import dataclasses
from collections.abc import Collection

from kvtierd.cluster.peers.facts import NO_IDENTITY, UNNAMED_WEIGHTS, EngineKeys
from kvtierd.engines.partners import KeysByNode
from kvtierd.node.stores.identities import VERSION, WeightsIdentity
from kvtierd.plan.engines.identity import short_hash


@dataclasses.dataclass(frozen=True, slots=True)
class PartnerReports:
    """What an engine's partners have reported.

    Attributes:
        all: Every partner that was heard from lately.
        parts, prefill: Those whose weights take part in this engine's KV: its other parts, and a decode engine's
            prefill engines.
    """

    all: KeysByNode
    parts: KeysByNode
    prefill: KeysByNode

    def list_contributors(self) -> KeysByNode:
        """Returns the parts and the running prefill engines whose hashes the engine's keys must cover."""
        running_prefill = [(name, keys) for name, keys in self.prefill if _is_running(keys)]
        return [
            (name, keys) for name, keys in (*self.parts, *running_prefill) if keys.loaded_v3 != NO_IDENTITY
        ]


def list_ids_on_disk(own_id: str, partners: KeysByNode, version: int) -> tuple[str, ...]:
    """Returns the different ids of the weights that would compute an engine's KV; none unless its own is known."""
    if own_id in {"", UNNAMED_WEIGHTS}:
        return ()
    ids = {own_id, *(keys.weight_ids(version).on_disk for _, keys in partners)}
    return tuple(sorted(ids - {""}))


def mix_ids(ids: Collection[str]) -> str:
    """Returns the one id of equal copies, an id of its own for a mixture, or "" for none."""
    return short_hash(sorted(ids)) if len(ids) > 1 else "".join(ids)


def complete_identity(started: WeightsIdentity, reports: PartnerReports, private_id: str) -> WeightsIdentity:
    """Returns the identity with ``in_keys``, once the engine's own hash has ended.

    If some weights that take part in its KV cannot be named, the keys have ``private_id``, which no other run has.
    """
    contributors = reports.list_contributors()
    ids = list_ids_on_disk(started.weights_v3, reports.all, VERSION)
    unnamed = [f"{keys.unit} on {name}" for name, keys in contributors if keys.loaded_v3 == UNNAMED_WEIGHTS]
    completed = dataclasses.replace(started, shared_v3=mix_ids(ids), in_keys=private_id)
    if not ids:
        return completed
    if unnamed:
        problem = f"shares no blocks until its next start, since the weights of {unnamed[0]} cannot be named"
        return dataclasses.replace(completed, problem=problem)
    # What is hashed here goes into the keys. Any change of its form makes the stored blocks unreachable.
    in_keys = short_hash(started.provisional, started.weights_v3, completed.shared_v3)
    return dataclasses.replace(completed, in_keys=in_keys, covered_v3=ids)


def why_not_complete(reports: PartnerReports, *, is_head: bool) -> str | None:
    """Returns whose hash a running engine's identity still waits for, or ``None``."""
    for name, keys in reports.list_contributors():
        # A head goes last. Otherwise it would find blocks which a part that has no identity yet cannot load.
        part_is_behind = is_head and not keys.running_v3 and keys.loaded_v3 != UNNAMED_WEIGHTS
        if not keys.loaded_v3 or (part_is_behind and (name, keys) in reports.parts):
            return f"until the weights of {keys.unit} on {name} are hashed"
    return None


def why_not_save(started: WeightsIdentity, reports: PartnerReports) -> str | None:
    """Returns which partner has started since with weights that the engine's keys may not cover, or ``None``."""
    if not started.covered_v3:
        return None  # no other engine gets its blocks
    for name, keys in reports.list_contributors():
        if _is_running(keys) and keys.loaded_v3 not in started.covered_v3:
            return f"while {keys.unit} on {name} runs with weights that are not known to be those in its keys"
    return None


def _is_running(keys: EngineKeys) -> bool:
    return bool(keys.running_v2 or keys.loaded_v3)
