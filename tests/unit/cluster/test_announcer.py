"""What the other nodes learn of a master that its coordinator tells only here."""

import asyncio

import pytest

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.etcd.announcer import MasterAnnouncer
from kvtierd.cluster.leadership import ClusterView, LeadershipState
from tests.unit.cluster.fake_network import FakeNetwork

pytestmark = pytest.mark.usefixtures("virtual_time")


def master(epoch=7, left=5.0):
    return LeadershipState("master", epoch, "a", "elected", until_seconds=boottime_seconds() + left)


async def test_a_new_master_is_told_at_once_and_once():
    network = FakeNetwork()
    announcer = MasterAnnouncer(network)
    announcer.on_leadership(master())
    view = network.leader_cache.newest
    assert (view.epoch, view.master, view.tier_state, view.why) == (7, "a", "down", "elected")
    assert network.leader_cache.is_own_view
    await asyncio.sleep(0)
    assert network.heartbeats == [{"b", "c"}]
    network.leader_cache.publish(ClusterView(7, "a", tier_state="joinable"))  # the daemon
    announcer.on_leadership(master(left=6.0))  # renewed
    await asyncio.sleep(0)
    assert network.leader_cache.newest.tier_state == "joinable"
    assert len(network.heartbeats) == 1
    assert network.leadership.role == "master"


async def test_its_word_counts_no_longer_than_its_lease():
    """A process that was stopped finds that out without doing anything."""
    network = FakeNetwork()
    MasterAnnouncer(network).on_leadership(master(left=0.05))
    assert network.leader_cache.is_own_view
    await asyncio.sleep(0.1)
    assert not network.leader_cache.is_own_view


async def test_the_end_of_a_term_takes_it_down_and_the_next_one_is_told_again():
    network = FakeNetwork()
    announcer = MasterAnnouncer(network)
    announcer.on_leadership(master())
    announcer.on_leadership(LeadershipState("follower", 7, why="its lease was not renewed"))
    assert not network.leader_cache.is_own_view
    announcer.on_leadership(LeadershipState("follower", 8, "b"))
    assert network.hint == "b"
    announcer.on_leadership(master(9))
    assert network.leader_cache.is_own_view
    await asyncio.sleep(0)
    assert len(network.heartbeats) == 2


async def test_a_later_epoch_that_is_known_is_not_overwritten():
    network = FakeNetwork()
    network.leader_cache.offer(ClusterView(20, "b"), 1, 0.0, "b")
    MasterAnnouncer(network).on_leadership(master(7))
    assert network.leader_cache.newest.epoch == 20
    assert not network.leader_cache.is_own_view
