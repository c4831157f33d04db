"""What the master concludes from the ranks without an endpoint."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from kvtierd.memcache.answers import ACTIVE, PROVIDER, PROXY, UNKNOWN_ROLE, ClusterStatus, Rank
from kvtierd.pool import rank_release

PLAN = SimpleNamespace(memcache_version="1.3.0", meta=object())


@pytest.fixture
def master(monkeypatch):
    events, release = [], AsyncMock(return_value="")
    monkeypatch.setattr(rank_release, "_try_release", release)
    node = SimpleNamespace(
        endpoint=None,
        keeper=SimpleNamespace(purge=AsyncMock(return_value=0.1)),
        events=SimpleNamespace(add=lambda _severity, kind, _text: events.append(kind)),
    )
    watch = rank_release.RankWatch(node, node)

    async def see(roles, unconnected=0, *, recovering=False):
        """``roles`` has a letter for each rank: P for a provider, c for another client, ? unknown, - for none."""
        names = {"P": PROVIDER, "c": PROXY, "?": UNKNOWN_ROLE}
        ranks = [Rank(rank=n, role=names[role], state=ACTIVE) for n, role in enumerate(roles) if role != "-"]
        segments = [SimpleNamespace(rank=rank.rank, total_bytes=1) for rank in ranks if rank.role == PROVIDER]
        cluster = ClusterStatus(ranks=tuple(ranks), unconnected_links=unconnected)
        watch.sample(PLAN, SimpleNamespace(cluster=cluster, segments=segments), recovering=recovering)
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
