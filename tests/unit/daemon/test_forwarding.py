"""What a peer may have this node do, and what it gets to see."""

import asyncio
import types

import pytest

from kvtierd.cluster.leadership import LeadershipState
from kvtierd.cluster.peers.forwarding import ForwardedCall
from kvtierd.control.handlers import SERVICE
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.verbs.engines import find_free_cards
from kvtierd.daemon.verbs.forwarding import MAX_CALLS, ForwardingVerbs
from kvtierd.errors import KvtierError
from kvtierd.observe.snapshot import NpuSnapshot
from tests.support.mentions import raises_code
from tests.support.node_lab import join_cluster, make_node, unit_spec
from tests.support.waiting import until

SECRET = "hunter2-and-more"
LINES = [f"started with {SECRET}", "[kv:5f0c9a17be42] INFO Received request r1: prompt: 'my diary'"]
STOP = pb.ControlUnitRequest(unit="e", action="ACTION_STOP").SerializeToString()


@pytest.fixture
def lab(tmp_path):
    node = make_node(tmp_path, unit_spec("kvtier-engine-e", env={"HF_TOKEN": SECRET}))
    join_cluster(node, LeadershipState("master", 1, "a"), links={})
    node.membership.network.settings = types.SimpleNamespace(insecure=False)
    lab = types.SimpleNamespace(node=node, orders=[], may_end=asyncio.Event())
    lab.may_end.set()

    async def control_unit(**request):
        lab.orders.append(request)
        await lab.may_end.wait()
        return pb.ControlUnitReply()

    def why(**_):
        raise KvtierError("it has failed", why=LINES[0], code="unit.failed")

    status = pb.StatusReply(units=[pb.Unit(reason=LINES[0], last_lines=LINES)])
    cluster = pb.ClusterStatusReply(nodes=[pb.ClusterNode(notes=LINES[:1])])
    handlers = {
        "Status": lambda: status,
        "ClusterStatus": lambda: cluster,
        "Why": why,
        "ControlUnit": control_unit,
    }
    lab.verbs = ForwardingVerbs(node, handlers)
    return lab


async def test_every_other_call_is_refused(lab):
    allowed = {"Status", "Why", "Engines", "PromptCounts", "ControlUnit", "StopAll", "Switchover"}
    for rpc in set(SERVICE.methods_by_name) - allowed:
        with raises_code(KvtierError, "cluster.not-forwarded"):
            await lab.verbs.answer_peer("b", ForwardedCall(rpc, b""))
    with raises_code(KvtierError, "cluster.malformed"):
        await lab.verbs.answer_peer("b", ForwardedCall("ControlUnit", b"\xff"))


async def test_the_cas_directory_may_only_ask_about_the_whole_cluster(lab):
    reply = await lab.verbs.answer_peer(None, ForwardedCall("ClusterStatus", b""))
    assert pb.ClusterStatusReply.FromString(reply).nodes[0].notes == ["started with ***"]
    for rpc in set(SERVICE.methods_by_name) - {"ClusterStatus", "ClusterEngines"}:
        with raises_code(KvtierError, "cluster.not-forwarded"):
            await lab.verbs.answer_peer(None, ForwardedCall(rpc, b""))


async def test_only_the_own_operator_sees_secrets_and_prompts(lab):
    (unit,) = pb.StatusReply.FromString(await lab.verbs.answer_peer("b", ForwardedCall("Status", b""))).units
    assert [unit.reason, *unit.last_lines] == ["started with ***"] * 2 + ["INFO Received request ..."]
    with pytest.raises(KvtierError) as raised:
        await lab.verbs.answer_peer("b", ForwardedCall("Why", b""))
    assert raised.value.why == "started with ***"
    own = await lab.verbs.forward(
        node="a", rpc="Status", request=b"", timeout_seconds=1, user="", command_id=""
    )
    assert pb.StatusReply.FromString(own.reply).units[0].last_lines == LINES


async def test_without_certificates_a_peer_may_ask_but_not_stop(lab):
    lab.node.membership.network.settings.insecure = True
    assert await lab.verbs.answer_peer("b", ForwardedCall("Status", b""))
    for call in (ForwardedCall("ControlUnit", STOP), ForwardedCall("StopAll", b"")):
        with raises_code(KvtierError, "cluster.insecure"):
            await lab.verbs.answer_peer("b", call)
    assert not lab.orders


async def test_each_command_leaves_one_event(lab):
    for command_id in ("1", "1", "2"):
        await lab.verbs.answer_peer("b", ForwardedCall("ControlUnit", STOP, "ann", command_id))
    events = [(e.unit, e.message) for e in lab.node.events.last() if e.kind == "cluster.order"]
    assert events == [("kvtier-engine-e", "ann on b has ordered a stop")] * 2


async def test_waiting_orders_are_bounded_and_leave_room_for_questions(lab):
    lab.may_end.clear()
    stop = ForwardedCall("ControlUnit", STOP)
    waiting = [asyncio.create_task(lab.verbs.answer_peer("b", stop)) for _ in range(MAX_CALLS)]
    await until(lambda: len(lab.orders) == MAX_CALLS)
    with raises_code(KvtierError, "cluster.busy"):
        await lab.verbs.answer_peer("b", stop)
    assert await lab.verbs.answer_peer("b", ForwardedCall("Status", b""))
    lab.may_end.set()
    await asyncio.gather(*waiting)
    await lab.verbs.answer_peer("b", stop)


def test_a_card_is_free_unless_it_is_given_away_ill_or_in_use():
    npus = [
        NpuSnapshot(0, 0),
        NpuSnapshot(1, 1, health="Critical"),
        NpuSnapshot(2, 2, hbm_total_bytes=64 << 30, hbm_used_bytes=60 << 30),
        NpuSnapshot(3, 3, health="OK", hbm_total_bytes=64 << 30, hbm_used_bytes=1 << 30),
    ]
    assert find_free_cards(npus, {0}) == [3]
