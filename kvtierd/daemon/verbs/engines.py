"""Lists the engines and free cards of this node, and of all nodes by asking each."""

import asyncio
from collections.abc import Callable, Collection

from kvtierd.cluster.peers.forwarding import ForwardedCall
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.control.handlers import verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.wire import parse_message
from kvtierd.daemon.report import unit_message
from kvtierd.engines.scraper import EngineScraper
from kvtierd.errors import ClusterError, WorkloadError
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import EngineSnapshot, NpuSnapshot, Snapshot
from kvtierd.plan.inventory import Npu
from kvtierd.plan.units import engine_id
from kvtierd.plan.validation.cards import is_free
from kvtierd.units.views import UnitView, placeholder_spec

ASK_SECONDS = 3.0
ASK_AGAIN_SECONDS = (
    0.4  # for a node whose last call has failed, so that a dead host does not hold up the list
)


class EngineVerbs:
    """Answers ``kvtierctl engines``. ``observe`` returns the node's present figures."""

    def __init__(self, node: Node, observe: Callable[[], Snapshot], scraper: EngineScraper) -> None:
        self._scraper = scraper
        self._node = node
        self._observe = observe

    @verb("Engines")
    def engines(self) -> pb.NodeEngines:
        """Returns this node's engines and free cards."""
        node = self._node
        plan = node.plan
        reply = pb.NodeEngines(name=node.membership.name or node.name, witness=node.witness)
        snapshot = self._observe()
        figures = {engine.unit: engine for engine in snapshot.engines}
        for view in node.supervisor.views():
            if view.kind == "engine":
                reply.engines.append(self._engine_row(view, figures.get(view.id)))
        if plan is None:
            return reply
        reply.emulated = plan.emulated
        for engine in node.settings.engine:
            if reason := plan.left_out.get(engine.name):
                reply.engines.add(name=engine.name, state="left-out", reason=reason, cards=engine.devices)
        # An engine that awaits its restart takes both the cards that it has and those that it will get.
        taken = {card for row in reply.engines for card in row.cards}
        taken |= {card for unit in plan.units if unit.kind == "engine" for card in unit.devices}
        # In emulation no npu-smi lists the cards. On a real host they are unknown until it has.
        emulated_npus = [NpuSnapshot(device, device) for device in range(plan.dies if plan.emulated else 0)]
        listed_npus = snapshot.host.npus if snapshot.host else ()
        if npus := listed_npus or emulated_npus:
            reply.card_count = len(npus)
            reply.free_cards.extend(find_free_cards(npus, taken))
        return reply

    def _engine_row(self, view: UnitView, figures: EngineSnapshot | None) -> pb.EngineRow:
        """Returns an engine as it runs, or else as it is planned. Figures that are not of this run stay unknown."""
        node = self._node
        planned = (node.plan.unit(view.id) if node.plan else None) or placeholder_spec(view.id)
        spec = planned if view.pid is None else node.supervisor.running_spec(planned)
        row = pb.EngineRow(
            unit=view.id,
            name=view.name,
            model=spec.served_name,
            state=view.state,
            reason=unit_message(view).reason,
            cards=spec.devices,
        )
        if figures is None or figures.problem or view.pid is None or figures.instance != view.instance:
            return row
        row.MergeFrom(
            pb.EngineRow(
                running=figures.running,
                waiting=figures.waiting,
                ttft_p50_seconds=figures.ttft_p50_seconds,
                ttft_p95_seconds=figures.ttft_p95_seconds,
            )
        )
        return row

    @verb("PromptCounts")
    async def prompt_counts(self, unit: str) -> pb.PromptCountsReply:
        """Goes by the counters of prefill, or else by the misses and hits of L3. Raises ``WorkloadError``."""
        unit_id = self._node.resolve_unit_id(unit)
        seen = await self._scraper.observe_now(unit_id)
        if seen is None:
            raise WorkloadError(
                f"the metrics of {unit_id} on {self._node.name} cannot be read",
                why=self._scraper.problems.get(unit_id, "it is not ready"),
                code="verify.answer",
            )
        if seen.prefill_computed_tokens is not None:
            return pb.PromptCountsReply(
                computed_tokens=seen.prefill_computed_tokens, received_tokens=seen.prefill_l3_tokens or 0
            )
        hit_tokens = seen.l3_hit_tokens or 0
        missed_tokens = max(0, (seen.l3_query_tokens or 0) - hit_tokens)
        return pb.PromptCountsReply(computed_tokens=missed_tokens, received_tokens=hit_tokens)

    @verb("ClusterEngines")
    async def cluster_engines(self) -> pb.ClusterEnginesReply:
        """Asks all peers at once, and returns every node by name, also those that do not answer."""
        membership = self._node.membership
        links = list(membership.network.links.values()) if membership.is_clustered else []
        own = self.engines()
        own.this_node = True
        others = await asyncio.gather(*map(_fetch_engines, links))
        nodes = sorted([own, *others], key=lambda node: node.name)
        return pb.ClusterEnginesReply(nodes=nodes)


def find_free_cards(npus: Collection[NpuSnapshot], taken: Collection[int]) -> list[int]:
    """Returns the dies that are not ``taken``, and on which an engine could start as far as npu-smi tells."""
    dies = (
        Npu(
            device=npu.device,
            card=npu.card,
            health=npu.health,
            hbm_total_bytes=npu.hbm_total_bytes,
            hbm_used_bytes=npu.hbm_used_bytes,
        )
        for npu in npus
    )
    return sorted(die.device for die in dies if die.device not in taken and is_free(die))


async def _fetch_engines(link: PeerLink) -> pb.NodeEngines:
    """Returns a peer's engines. If it cannot tell, returns why, with the engines that it has last named."""
    seconds = ASK_AGAIN_SECONDS if link.problem else ASK_SECONDS
    try:
        answer = await link.forward(ForwardedCall("Engines", b""), seconds, waits=False)
        if isinstance(answer, ClusterError):
            raise answer
        reply: pb.NodeEngines = parse_message(pb.NodeEngines.DESCRIPTOR, answer)
    except ClusterError as error:
        reply = pb.NodeEngines(error_code=error.stable_code, error=error.message_with_reason())
        for replica in link.facts.replicas if link.facts else ():
            name = replica.unit.removeprefix(engine_id(""))
            reply.engines.add(unit=replica.unit, name=name, model=replica.served_name, state="unknown")
    # A peer speaks only for itself.
    reply.name = link.name
    reply.this_node = False
    return reply
