"""What the master concludes from the ranks without an endpoint."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from kvtierd.base.events import EventLog
from kvtierd.memcache.health import PoolState
from kvtierd.memcache.rest_replies import ACTIVE, PROVIDER, PROXY, UNKNOWN_ROLE, ClusterStatus, Rank, Segment
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.pool import rank_release
from kvtierd.pool.controller import PoolController
from kvtierd.pool.link import PoolLink
from tests.support.mocks import mock_of

PLAN = mock_of(NodePlan, memcache_version="1.3.0", meta=object())


@pytest.fixture
def master(monkeypatch):
    events, release = [], AsyncMock(return_value="")
    monkeypatch.setattr(rank_release, "_try_release", release)
    pool = mock_of(
        PoolLink, endpoint=None, controller=mock_of(PoolController, purge=AsyncMock(return_value=0.1))
    )
    node = mock_of(Node, events=mock_of(EventLog, add=lambda _severity, kind, _text: events.append(kind)))
    watch = rank_release.RankWatch(node, pool)

    async def see(roles, unconnected=0, *, recovering=False):
        """``roles`` has a letter for each rank: P for a provider, c for another client, ? unknown, - for none."""
        names = {"P": PROVIDER, "c": PROXY, "?": UNKNOWN_ROLE}
        ranks = [Rank(rank=n, role=names[role], state=ACTIVE) for n, role in enumerate(roles) if role != "-"]
        segments = [
            mock_of(Segment, rank=rank.rank, total_bytes=1) for rank in ranks if rank.role == PROVIDER
        ]
        cluster = ClusterStatus(ranks=tuple(ranks), unconnected_links=unconnected)
        watch.update(PLAN, mock_of(PoolState, cluster=cluster, segments=segments), recovering=recovering)
        await asyncio.sleep(0)

    return SimpleNamespace(see=see, events=events, release=release)


@pytest.mark.parametrize(
    ("samples", "reported"),
    [
        ([("Pc",), ("P-",), ("--",), ("P-",), ("Pc", 2)], True),
        ([("Pc",), ("--",), ("Pc", 2)], True),
        ([("Pc",), ("--",), ("P-",), ("P?", 2), ("P?", 2)], True),
        ([("Pc",), ("--",), ("P-",), ("P?", 2), ("P-",)], False),
        ([("Pc",), ("P-",), ("Pc", 2)], False),
        ([("Pc",), ("--",), ("P-",), ("Pc", 1)], False),
        ([("Pc",), ("--",), ("P-",), ("Pc",), ("P-",), ("Pc", 2)], False),
    ],
    ids=[
        "replaced",
        "between two samples",
        "lost role",
        "being released",
        "no new provider",
        "a newcomer",
        "the newcomer is cut off",
    ],
)
async def test_only_a_client_that_missed_a_provider_is_reported(master, samples, reported):
    for sample in samples:
        await master.see(*sample)
    assert master.events == (["tier.stale-ranks", "tier.purged"] if reported else [])


async def test_a_vacant_rank_is_released_when_the_survivors_are_back_and_when_a_late_one_is(master):
    await master.see("PPcc")
    await master.see("-P--", recovering=True)
    await master.see("-Pc-", 2, recovering=True)
    assert not master.release.called
    for roles, unconnected, releases in (("-Pc-", 2, 1), ("-Pc-", 2, 1), ("-Pcc", 4, 2)):
        await master.see(roles, unconnected)
        assert master.release.call_count == releases
    master.release.assert_called_with(PLAN, {0})
    assert master.events == []
