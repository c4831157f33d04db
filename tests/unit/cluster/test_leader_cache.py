"""Which view is the newest, and what is refused."""

import asyncio

import pytest
from structlog.testing import capture_logs

from kvtierd.cluster.leadership import ClusterView
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.refusals import RefusalCounter
from tests.support.waiting import PATIENCE_SECONDS


@pytest.fixture
def now():
    return [1000.0]


@pytest.fixture
def refusals():
    return RefusalCounter()


@pytest.fixture
def leader_cache(now, refusals):
    return LeaderCache({"a", "b", "c"}, refusals, now=lambda: now[0])


def view(epoch, master, **more):
    return ClusterView(epoch, master, **more)


def test_a_later_epoch_replaces_an_earlier_one_and_not_the_other_way_round(leader_cache):
    assert leader_cache.offer(view(3, "b"), 1, 0.0, "b")
    assert leader_cache.offer(view(4, "c"), 1, 0.0, "c")
    assert not leader_cache.offer(view(3, "b"), 99, 0.0, "b")
    assert leader_cache.newest == view(4, "c")


def test_within_an_epoch_the_revision_decides(leader_cache):
    assert leader_cache.offer(view(3, "b", why="second"), 2, 0.0, "c")
    assert not leader_cache.offer(view(3, "b", why="first"), 1, 0.0, "b")
    assert not leader_cache.offer(view(3, "b", why="again"), 2, 0.0, "b")
    assert leader_cache.newest.why == "second"
    assert leader_cache.offer(view(3, "b", why="third"), 3, 0.0, "b")


def test_a_replayed_lower_epoch_is_counted_each_time_and_logged_once(leader_cache, refusals):
    leader_cache.offer(view(5, "c"), 1, 0.0, "b")
    with capture_logs() as logs:
        for _ in range(20):
            leader_cache.offer(view(4, "c"), 7, 0.0, "b")
    assert refusals.counts == {("b", "lower-epoch"): 20}
    assert len(logs) == 1
    assert "epoch 4" in logs[0]["why"]
    assert "epoch 5" in logs[0]["why"]


def test_a_replaced_master_that_still_believes_in_itself_is_counted(leader_cache, refusals):
    leader_cache.offer(view(5, "c"), 1, 0.0, "c")
    leader_cache.offer(view(4, "b"), 3, 0.0, "b")
    assert refusals.counts == {("b", "lower-epoch"): 1}


def test_a_peer_that_has_just_not_heard_yet_or_only_remembers_is_nothing_to_log(leader_cache, refusals):
    leader_cache.offer(view(5, "c"), 1, 0.0, "c")
    leader_cache.offer(view(4, "c"), 1, 0.0, "b")
    leader_cache.offer(view(3, "b"), 0, 0.0, "b")
    assert refusals.counts == {}


def test_two_masters_in_one_epoch_are_a_conflict_and_the_first_stays(leader_cache, refusals):
    told = []
    leader_cache.on_conflict = lambda view, source: told.append((view.master, source))
    leader_cache.offer(view(5, "c"), 1, 0.0, "c")
    assert not leader_cache.offer(view(5, "b"), 9, 0.0, "b")
    assert leader_cache.newest.master == "c"
    assert refusals.counts == {("b", "epoch-conflict"): 1}
    assert told == [("b", "b")]


def test_a_master_that_is_no_node_of_the_cluster_is_refused(leader_cache, refusals):
    assert not leader_cache.offer(view(5, "x"), 1, 0.0, "b")
    assert leader_cache.newest is None
    assert refusals.counts == {("b", "unknown-master"): 1}


def test_a_peer_that_knows_nothing_changes_nothing(leader_cache):
    leader_cache.offer(view(5, "c"), 1, 0.0, "c")
    assert not leader_cache.offer(None, 0, 0.0, "b")
    assert leader_cache.newest == view(5, "c")


def test_the_age_is_that_of_the_masters_word_whoever_passed_it_on(leader_cache, now):
    leader_cache.offer(view(5, "c"), 1, 40.0, "b")
    assert leader_cache.age_seconds() == pytest.approx(40.0)
    now[0] += 2.0
    assert leader_cache.age_seconds() == pytest.approx(42.0)
    leader_cache.offer(view(5, "c"), 1, 50.0, "b")  # older than what is known: no confirmation
    assert leader_cache.age_seconds() == pytest.approx(42.0)
    leader_cache.offer(view(5, "c"), 1, 0.0, "c")
    assert leader_cache.age_seconds() == pytest.approx(0.0)


def test_the_master_publishes_and_its_view_never_grows_old(leader_cache, now):
    assert leader_cache.publish(view(5, "a", why="bare"))
    assert leader_cache.publish(view(5, "a", why="full"))
    assert (leader_cache.newest.why, leader_cache.entry.revision, leader_cache.is_own_view) == (
        "full",
        2,
        True,
    )
    now[0] += 100.0
    assert leader_cache.age_seconds() == 0.0
    leader_cache.withdraw()
    now[0] += 3.0
    assert not leader_cache.is_own_view
    assert leader_cache.age_seconds() == pytest.approx(3.0)


def test_what_a_master_published_is_its_word_until_the_end_of_its_lease_whether_it_has_noticed_or_not(
    leader_cache, now
):
    leader_cache.own_view_until_seconds = now[0] + 6.0
    leader_cache.publish(view(5, "a"))
    now[0] += 5.0
    assert (leader_cache.is_own_view, leader_cache.age_seconds()) == (True, 0.0)
    now[0] += 11.0  # frozen meanwhile
    assert not leader_cache.is_own_view
    assert leader_cache.age_seconds() == pytest.approx(10.0)
    leader_cache.withdraw()
    assert leader_cache.age_seconds() == pytest.approx(10.0)


def test_publishing_what_is_posted_already_wakes_nobody(leader_cache):
    leader_cache.publish(view(5, "a"))
    told = []
    leader_cache.listeners.append(lambda: told.append(1))
    assert leader_cache.publish(view(5, "a"))
    assert told == []
    assert leader_cache.entry.revision == 1


def test_a_replaced_master_can_not_publish_any_more(leader_cache):
    leader_cache.publish(view(5, "a"))
    assert leader_cache.offer(view(6, "b"), 1, 0.0, "b")
    assert not leader_cache.is_own_view
    assert not leader_cache.publish(view(5, "a", why="still"))
    assert not leader_cache.publish(view(6, "a"))
    assert leader_cache.newest.master == "b"


def test_a_master_whose_process_was_restarted_gets_past_its_old_revision(leader_cache):
    leader_cache.publish(view(5, "a", why="new"))
    leader_cache.offer(view(5, "a", why="old"), 7, 3.0, "b")
    assert (leader_cache.newest.why, leader_cache.entry.revision) == ("new", 8)


def test_a_memory_gives_way_to_any_word_in_the_same_epoch(leader_cache):
    leader_cache.seed(5, "b", "remembered")
    leader_cache.seed(4, "c", "older")
    assert leader_cache.newest.master == "b"
    assert leader_cache.offer(view(5, "b", why="word"), 1, 0.0, "b")
    leader_cache.seed(5, "b", "remembered")
    assert leader_cache.newest.why == "word"


async def test_waiting_for_a_change(leader_cache):
    first = leader_cache.entry
    assert await leader_cache.wait_for_change(first, 0.01) is first
    waiting = asyncio.create_task(leader_cache.wait_for_change(first, 2 * PATIENCE_SECONDS))
    await asyncio.sleep(0)
    leader_cache.publish(view(1, "a"))
    async with asyncio.timeout(PATIENCE_SECONDS):
        assert (await waiting).view == view(1, "a")
    assert (await leader_cache.wait_for_change(first, 10.0)).view == view(1, "a")
