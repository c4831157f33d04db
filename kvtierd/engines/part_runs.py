"""Decides for one part of a multi-host engine when it must end or wait, so that all parts live and die together. Pure.

The parts of vLLM and SGLang connect to each other once, at their start. A run of a part is therefore paired with the
first run of each other part that it meets, and is useless once one of those has ended. No part starts while a run that
was paired with its last one still lives, so one failure costs one restart of each part.

Nothing is concluded from a node that is silent. So a part may start while its old partner there is still loading, and
connect to that run. When the nodes hear of each other again, these two runs are paired, and end together.
"""

import dataclasses
import enum
from collections.abc import Mapping

from kvtierd.base.wording import state_sentence
from kvtierd.cluster.peers.facts import PartRun

OVERTAKEN_SECONDS = 3.0  # an older heartbeat may arrive this long after a newer one
PartRunsByNode = Mapping[str, PartRun | None]  # by node; None: it is silent, or reports no such part


class OperatorOrder(enum.StrEnum):
    """What an operator can order for all parts. The values are sent to peers and stored."""

    START = "start"
    STOP = "stop"


@dataclasses.dataclass(slots=True)
class Pairing:
    """Which runs on other nodes this node's part is paired with, and the operator's last order.

    Attributes:
        instance: The run that the next six fields are about.
        partners: The run of each other node's part that it is paired with.
        has_served: It has been ready together with a partner, so it connects to no further run.
        replacements: The runs that have taken a partner's place before that.
        options: A hash of the options that were planned when it began, without hidden values.
        weights: Likewise of the model, the image and ``weights_id``.
        broken: Why it must end; "" while it need not.
        order, order_number: The last "start" or "stop" of an operator on any node; the highest number is the last.
    """

    instance: str = ""
    partners: dict[str, str] = dataclasses.field(default_factory=dict)
    has_served: bool = False
    replacements: dict[str, str] = dataclasses.field(default_factory=dict)
    options: str = ""
    weights: str = ""
    broken: str = ""
    order: str = ""
    order_number: int = 0
    paired_at_seconds: float = dataclasses.field(default=float("-inf"), compare=False)

    @property
    def announced_partners(self) -> dict[str, str]:
        """The runs that may be connected to this one. The other nodes pair their runs with it accordingly."""
        return self.partners | self.replacements

    def update(
        self, local_node: str, local_run: PartRun, others: PartRunsByNode, head: str, now_seconds: float
    ) -> None:
        """Pairs this node's run with the other parts' runs, and sets ``broken`` when a partner has ended.

        A follower that is stopping counts as ended, unless an operator has stopped the engine. A ``head`` does not: it
        needs its followers for its last requests. A new or ended local run resets the pairing, but not the order.
        """
        # ``head`` is the name of a node, and "" on the head's own node.
        if not local_run.running or local_run.instance != self.instance:
            self.instance = local_run.instance if local_run.running else ""
            self.partners = {}
            self.has_served = False
            self.replacements = {}
            self.options = local_run.options
            self.weights = local_run.weights
            self.broken = ""
        for name, other in others.items():
            if other is None or not local_run.running:
                continue
            partner = self.partners.get(name)
            if partner is None:
                # A run that is still paired with this part's previous run is about to end.
                is_available = other.partners.get(local_node, local_run.instance) == local_run.instance
                if _is_up(other) and is_available:
                    self.partners[name] = other.instance
                    self.paired_at_seconds = now_seconds
            elif partner == other.instance:
                self.has_served |= local_run.state == other.state == "ready"
                # A follower that an operator stops runs on until its head has finished the last requests.
                follower_ends = not _is_up(other) and name != head and other.order != OperatorOrder.STOP
                if not other.running or follower_ends:
                    self.broken = self.broken or f"its part on {name} has ended{_reason_suffix(other)}"
            elif now_seconds - self.paired_at_seconds >= OVERTAKEN_SECONDS:
                # Sooner after the pairing, another instance may be the partner's previous run in a late heartbeat.
                self._handle_replaced_partner(local_node, name, other, is_head=name == head)

    def _handle_replaced_partner(self, local_node: str, name: str, other: PartRun, *, is_head: bool) -> None:
        """Marks this run as broken, since a new run has replaced its partner on the node ``name``.

        If this run may be connected to the new run, the two end or serve together instead.
        """
        reason = f"its part on {name} has been restarted"
        if self.has_served:
            self.broken = self.broken or reason
            return
        self.replacements[name] = other.instance
        if _is_up(other) and local_node not in other.partners:
            return  # if this run ended unseen, the other would be paired with the next one, and hang
        # A head gets ready only with all its followers, and this node has had no other run meanwhile.
        is_connected = is_head and other.state == "ready" and other.partners.get(local_node) == self.instance
        if is_connected:
            self.partners[name] = self.replacements.pop(name)
        else:
            self.broken = self.broken or reason

    def adopt_newer_order(self, others: PartRunsByNode) -> str:
        """Stores and returns an operator's order from another node if it is newer than the stored order; else ""."""
        orders = [(other.order_number, other.order) for other in others.values() if other is not None]
        # With equal numbers the words decide, so all nodes agree, and "stop" wins.
        last = max(orders, default=(0, ""))
        if last <= (self.order_number, self.order):
            return ""
        self.order_number, self.order = last
        return self.order

    def why_not_restart(
        self, local_run: PartRun, others: PartRunsByNode, head: str, *, for_settings: bool
    ) -> str | None:
        """Returns why this part may not be restarted now, or ``None``. A broken or ended part always may.

        A paired follower leaves the restart to its head. A ready part waits for a silent partner, and a restart
        ``for_settings`` for partners with the old settings. ``head`` is the head's node, or "" if that is this node.
        """
        paired = {name: others.get(name) for name in self.partners}
        if self.broken or not local_run.running:
            return None
        for name, other in paired.items():
            if other is None and local_run.state == "ready":
                return f"kvtierd on {name} does not answer, so the engine's part there could not follow"
            has_old_options = other is not None and other.options == self.options
            if for_settings and has_old_options and local_run.options != self.options:
                return f"its part on {name} still has the old options; run kvtierctl apply there too"
            has_old_weights = other is not None and other.weights == self.weights
            if for_settings and has_old_weights and local_run.weights != self.weights:
                return f"its part on {name} still has the old model, image or weights_id; run kvtierctl apply there too"
        return f"its head on {head} drains the engine and restarts all parts" if paired.get(head) else None


def why_not_start(local_node: str, others: PartRunsByNode) -> str | None:
    """Returns a reason while another part has stopped or failed, or is still paired with this node; else ``None``."""
    for name, other in others.items():
        # This part has ended, but its partner has not followed yet. Parts connect only at their start,
        # so a new run here could not work with that one.
        if other is not None and other.running and local_node in other.partners:
            return f"waits for the last run of its part on {name} to end"
        if other is not None and other.state in {"failed", "stopped"}:
            return (
                f"waits for its part on {name}, {state_sentence('which', other.state)}{_reason_suffix(other)}"
            )
    return None


def _is_up(run: PartRun) -> bool:
    """Returns whether the part runs and is not stopping."""
    return run.running and run.state != "stopping"


def _reason_suffix(run: PartRun) -> str:
    """Returns the run's reason as " (reason)", or ""."""
    return f" ({run.reason})" if run.reason else ""
