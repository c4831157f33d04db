"""The shell around the tier's machine: what a purge that fails says, and how long a quiesce waits."""

import asyncio
import contextlib
from unittest.mock import AsyncMock

import pytest

from kvtierd.base.events import EventLog
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import EndpointError, MemcacheError
from kvtierd.memcache.health import ExpectedPool
from kvtierd.memcache.rest import MetaClient
from kvtierd.plan.model import MetaAddress, NodePlan
from kvtierd.pool.controller import PoolController
from kvtierd.pool.removal import KeyRemoval
from kvtierd.pool.state_machine import PoolAction, PoolInputs, PoolStateMachine, PoolView
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node, make_pool, set_settings

ADDRESS = MetaAddress(
    client_meta_url="tcp://127.0.0.1:1", client_config_store_url="tcp://127.0.0.1:2",
    server_meta_url="tcp://127.0.0.1:1", server_config_store_url="tcp://127.0.0.1:2",
    metrics_url="http://127.0.0.1:3",
)  # fmt: skip


def keeper(tmp_path, *argv, endpoint=None):
    return PoolController(
        NodePlan(node="n", series="A3", meta=ADDRESS),
        PoolStateMachine(ExpectedPool(0, 0, 1)),
        state_file=tmp_path / "tier.json",
        endpoint=endpoint,
        purge_argv=argv,
        purge_env={"PATH": "/usr/bin:/bin"},
        events=EventLog(tmp_path),
    )


def test_a_purge_without_a_wheel_says_which_interpreter_lacks_it_and_what_to_write(tmp_path):
    lacks = "echo many lines; echo 'kvtierd-purge: /usr/bin/python3 has no usable memcache_hybrid: no' >&2; exit 78"
    with pytest.raises(MemcacheError, match="/usr/bin/python3 has no usable memcache_hybrid") as raised:
        asyncio.run(keeper(tmp_path, "sh", "-c", lacks).purge())
    assert "[meta] python" in raised.value.hint


def test_a_purge_that_the_meta_service_refuses_blames_no_interpreter(tmp_path):
    with pytest.raises(MemcacheError, match="exit 1: refused") as raised:
        asyncio.run(keeper(tmp_path, "sh", "-c", "echo refused >&2; exit 1").purge())
    assert not raised.value.hint


def purging_keeper(tmp_path, endpoint, phase="serving"):
    made = keeper(tmp_path, endpoint=endpoint)
    made._machine.view = PoolView("joinable", (), phase)
    made.removal = mock_of(KeyRemoval)
    return made


@pytest.mark.parametrize(
    ("pool_settings", "phase", "is_purged"),
    [
        ({"reuse_gate": False}, "serving", True),
        ({"reuse_gate": False}, "recovering", False),
        ({"reuse_gate": False, "purge_on_unclean": False}, "serving", True),
        ({}, "serving", False),
    ],
)
async def test_a_purge_does_without_the_endpoint_unless_the_keys_would_return(
    tmp_path, monkeypatch, pool_settings, phase, is_purged
):
    monkeypatch.setattr(MetaClient, "metrics_text", AsyncMock(return_value=""))
    down = AsyncMock(side_effect=EndpointError("no answer"))
    tier = purging_keeper(
        tmp_path, mock_of(EndpointControl, status=down, quiesce=down, forget_keys=down), phase
    )
    node = make_node(tmp_path, plan=NodePlan(node="n", series="A3", memcache_version="1.3.0"))
    set_settings(node, pool={"dram": 1 << 30, **pool_settings})
    with contextlib.nullcontext() if is_purged else pytest.raises(MemcacheError, match="restart endpoint"):
        await make_pool(node, tier).purge("an operator")
    assert tier.removal.run.called == is_purged


async def test_unanswered_metrics_do_not_mean_that_nothing_goes_to_ssds(tmp_path, monkeypatch):
    monkeypatch.setattr(MetaClient, "metrics_text", AsyncMock(side_effect=MemcacheError("no answer")))
    endpoint = mock_of(EndpointControl)
    endpoint.status.side_effect = lambda: {"mode": "quiesce" if endpoint.quiesce.called else "serve"}
    tier = purging_keeper(tmp_path, endpoint)
    with pytest.raises(MemcacheError, match="SSDs"):
        await tier.purge()
    tier.removal.run.assert_not_called()
    endpoint.serve.assert_awaited_once()


@pytest.mark.parametrize(
    ("doubt", "ssds", "steps"),
    [
        ("a clearing", True, ["quiesce", "flush count", "flush count", "flush count", "remove"]),
        ("a late save", False, ["remove"]),
        ("", True, ["remove"]),
    ],
)
async def test_the_purge_of_a_pool_in_doubt_waits_for_writes_to_its_ssds(
    tmp_path, monkeypatch, doubt, ssds, steps
):
    taken = []
    flushed = AsyncMock(side_effect=lambda: taken.append("flush count") or "memcache_flush_blobs_total 5\n")
    monkeypatch.setattr(MetaClient, "metrics_text", flushed)
    monkeypatch.setattr("kvtierd.pool.controller.FLUSH_QUIET_SECONDS", 0)
    endpoint = mock_of(EndpointControl)
    endpoint.status.return_value = {"mode": "recover", "gate": {"has_seen_ssds": ssds}}
    endpoint.quiesce.side_effect = lambda _seconds: taken.append("quiesce")
    tier = purging_keeper(tmp_path, endpoint, "recovering")
    tier._machine.doubt = doubt
    tier.removal.run.side_effect = lambda **_: taken.append("remove")
    await tier.purge()
    assert taken == steps
    endpoint.serve.assert_not_called()


async def test_a_pool_that_the_endpoint_has_closed_opens_only_after_the_purge_under_way(tmp_path):
    endpoint = mock_of(EndpointControl)
    endpoint.status.return_value = {"mode": "recover", "gate": {}}
    tier = purging_keeper(tmp_path, endpoint, "recovering")
    tier._machine.step = lambda _sample: (PoolAction.SERVE,)
    sample = mock_of(PoolInputs, endpoint_mode="recover", now_seconds=0.0)

    async def step_meanwhile(**_):
        await tier.step(sample)

    tier.removal.run.side_effect = step_meanwhile
    await tier.purge()
    endpoint.serve.assert_not_called()
    await tier.step(sample)
    endpoint.serve.assert_awaited_once()


def metrics(evicted=5, running=0, removed=0):
    return (
        f"memcache_evict_operations_total {evicted}\nmemcache_evict_running {running}\n"
        f"memcache_batch_remove_requests_total {removed}\n"
    )


@pytest.mark.parametrize(
    ("answers", "shortened"),
    [
        ([metrics()] * 3, True),
        ([metrics(evicted=1)] + [metrics()] * 3, True),
        ([metrics(), metrics(), metrics(evicted=6)], False),
        ([metrics(), metrics(), metrics(running=1)], False),
        ([metrics(), metrics(), metrics(removed=1)], False),
        ([metrics(), metrics(), MemcacheError("no answer")], False),
        ([metrics(evicted=n) for n in range(9)], False),
        ([metrics(running=1)] * 9, False),
        (["other_metrics 1\n"] * 9, False),
    ],
)
async def test_replication_is_waited_for_in_full_unless_nothing_was_removed(
    tmp_path, monkeypatch, answers, shortened
):
    monkeypatch.setattr(MetaClient, "metrics_text", AsyncMock(side_effect=answers))
    monkeypatch.setattr("kvtierd.pool.controller.NO_REMOVAL_SECONDS", 0)
    endpoint = mock_of(EndpointControl)
    tier = keeper(tmp_path, endpoint=endpoint)
    assert await tier.quiesce(await tier.wait_for_no_removals())
    assert ("settled_seconds" in endpoint.quiesce.call_args.kwargs) == shortened


async def test_a_client_that_joins_makes_no_event_unless_it_takes_long(tmp_path):
    made = keeper(tmp_path)

    async def kinds_after(state, now_seconds):
        made._machine.step = lambda _: setattr(made._machine, "view", PoolView(state, (), "serving")) or ()
        await made.step(mock_of(PoolInputs, now_seconds=now_seconds))
        return [event.kind for event in made._events.last()]

    for state, now_seconds in (
        ("joinable", 100),
        ("pool_ready", 102),
        ("joinable", 104),
        ("pool_ready", 106),
    ):
        assert await kinds_after(state, now_seconds) == ["tier.joinable"]
    assert await kinds_after("pool_ready", 116) == ["tier.joinable", "tier.pool_ready"]


@pytest.mark.parametrize("error", [None, EndpointError("no answer")])
async def test_the_pool_stays_closed_while_orphaned_keys_cannot_be_dropped(tmp_path, error):
    endpoint = mock_of(EndpointControl)
    endpoint.unmount.side_effect = error
    tier = keeper(tmp_path, endpoint=endpoint)
    tier._machine.step = lambda _sample: (PoolAction.UNMOUNT, PoolAction.SERVE, PoolAction.ADMIT_ALL)
    await tier.step(mock_of(PoolInputs, orphaned_ranks=(2,), now_seconds=0.0))
    endpoint.unmount.assert_awaited_once_with(2)
    assert endpoint.serve.called == endpoint.admit.called == (error is None)
