"""What the proofs of hits tell other hosts, and learn from them."""

from kvtierd.cluster.peers.facts import ProofFacts
from kvtierd.cluster.peers.transport import HEARTBEAT_SECONDS
from kvtierd.engines.verify.guard_orders import digest_of_key
from kvtierd.node.state import Node
from kvtierd.node.stores.hit_proofs import ProofRecord
from kvtierd.plan.model import UnitSpec

FRESH_SECONDS = 1.5 * HEARTBEAT_SECONDS


def describe_for_peers(unit_id: str, record: ProofRecord) -> ProofFacts:
    seed, length = record.saved or (0, 0)
    # All states in which the pool is withheld are one to a peer, and so is any reason for them.
    is_decided = record.is_open or record.is_wrong
    verdict, detail = (record.verdict, record.detail) if is_decided else ("", "")
    return ProofFacts(unit_id, verdict, detail, digest_of_key(record.probe_key), seed, length)


def find_head_node(node: Node, spec: UnitSpec) -> str:
    """Returns the node of a multi-host engine's head if that is another node and this part serves no HTTP, or ""."""
    is_headless = spec.talk is not None and spec.talk.base_url is None
    nodes = node.spanned_nodes(spec) if is_headless else ()
    return nodes[0] if nodes and nodes[0] != node.name else ""


def find_head_proof(node: Node, spec: UnitSpec) -> ProofFacts | None:
    """Returns what the head of a part has reported lately."""
    facts = node.membership.peer_facts(FRESH_SECONDS).get(find_head_node(node, spec))
    return next((proof for proof in facts.proofs if proof.unit == spec.id), None) if facts else None


def list_foreign_proofs(node: Node, spec: UnitSpec) -> dict[str, ProofFacts]:
    """Returns the peers' proofs that may have left blocks under the engine's keys, by "UNIT on NODE"."""
    found = {}
    for name, facts in sorted(node.membership.peer_facts(FRESH_SECONDS).items()):
        replicas = {replica.unit for replica in facts.replicas if replica.served_name == spec.served_name}
        for proof in facts.proofs:
            if proof.length and proof.unit in replicas:
                found[f"{proof.unit} on {name}"] = proof
    return found
