"""kvtierctl logs --node: whose output comes, and what another node does not get."""

import pytest

from kvtierd.base.line_batches import MAX_BATCH_CHARS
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
        yield [f"{lines} of b, {follow}"]


@pytest.fixture
def node(tmp_path):
    return make_node(tmp_path, unit_spec("kvtier-engine-e", env={"HF_TOKEN": "hunter2-and-more"}))


@pytest.fixture
def verbs(node):
    node.backend.output = OUTPUT
    join_cluster(node, LeadershipState("master", 1, "a"), links={"b": LinkToB()})
    return LogVerbs(node, lambda: None)


async def lines_of(verbs, node, unit="e"):
    return [line.text async for line in verbs.node_logs(node, unit, 7, follow=False, batched=False)]


async def test_the_named_node_answers(verbs):
    assert await lines_of(verbs, "a") == OUTPUT
    assert await lines_of(verbs, "b") == ["7 of b, False"]


async def test_a_wrong_name_gets_the_right_ones(verbs):
    with pytest.raises(ClusterError, match="nodes: a, b"):
        await lines_of(verbs, "z")
    with raises_code(UsageError, "unit.unknown", "on b"):
        await lines_of(verbs, "b", "f")


async def test_another_node_gets_no_secret_tag_or_prompt(verbs):
    (lines,) = [batch async for batch in verbs.output_for_peers("e", 7, follow=False)]
    assert lines == ["started with ***", "INFO Received request ..."]


async def test_many_lines_take_few_messages_if_the_caller_reads_batches(node, verbs):
    node.backend.output = ["", "x" * 2 * MAX_BATCH_CHARS, *(f"line {number}" for number in range(9_998))]
    messages = [message async for message in verbs.logs("e", 10_000, follow=False, batched=True)]
    assert [line for m in messages for line in (m.text, *m.further_lines)] == node.backend.output
    assert len(messages) < 10
    assert not messages[1].further_lines, "a long line is alone"


async def test_any_other_caller_gets_a_message_for_each_line(node, verbs):
    node.backend.output = ["", "", "a", "b"]
    assert await lines_of(verbs, "a") == node.backend.output
