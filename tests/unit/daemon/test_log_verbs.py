"""kvtierctl logs --node: whose output comes, and what another node does not get."""

import pytest

from kvtierd.cluster.leadership import LeadershipState
from kvtierd.daemon.verbs.logs import LogVerbs
from kvtierd.errors import ClusterError, UsageError
from tests.support.mentions import raises_code
from tests.support.node_lab import join_cluster, make_node, unit_spec

OUTPUT = [
    "started with hunter2-and-more",
    "[kv:5f0c9a17be42] INFO Received request r1: prompt: 'my diary'",
]


class LinkToB:
    async def stream_logs(self, unit, lines, _timeout_seconds, *, follow):
        if unit != "e":
            raise ClusterError(f"there is no unit {unit!r}", hint="units: engine-e", code="unit.unknown")
        yield f"{lines} of b, {follow}"


@pytest.fixture
def verbs(tmp_path):
    node = make_node(tmp_path, unit_spec("kvtier-engine-e", env={"HF_TOKEN": "hunter2-and-more"}))
    node.backend.output = OUTPUT
    join_cluster(node, LeadershipState("master", 1, "a"), links={"b": LinkToB()})
    return LogVerbs(node, lambda: None)


async def lines_of(verbs, node, unit="e"):
    return [line.text async for line in verbs.node_logs(node, unit, 7, follow=False)]


async def test_the_named_node_answers(verbs):
    assert await lines_of(verbs, "a") == OUTPUT
    assert await lines_of(verbs, "b") == ["7 of b, False"]


async def test_a_wrong_name_gets_the_right_ones(verbs):
    with pytest.raises(ClusterError, match="nodes: a, b"):
        await lines_of(verbs, "z")
    with raises_code(UsageError, "unit.unknown", "on b"):
        await lines_of(verbs, "b", "f")


async def test_another_node_gets_no_secret_tag_or_prompt(verbs):
    lines = [line async for line in verbs.output_for_peers("e", 7, follow=False)]
    assert lines == ["started with ***", "INFO Received request ..."]
