"""The short form of ``python -m tests.sim.run``: more than 20,000 elections, split so that workers can share them."""

import dataclasses

import pytest

from tests.sim.run import ELECTIONS_A_RUN, line, simulate
from tests.sim.scenario import Result, Scenario
from tests.sim.voter_changes import VoterChanges
from tests.support.mentions import Mentions

A_TEST = 2200


@pytest.mark.parametrize("part", range(9))
def test_there_is_never_more_than_one_master(part):
    result = simulate(A_TEST, seed=11, first=1000 * part)
    assert result.violations == [], line(result, 11)
    assert result.counts["elections"] == A_TEST


@pytest.mark.search
@pytest.mark.parametrize("part", range(40))
def test_nor_on_a_fresh_seed(part, fresh_seed):
    result = simulate(A_TEST, fresh_seed, first=1000 * part)
    result.add(VoterChanges(fresh_seed, part).run(A_TEST // 100))
    assert result.violations == [], line(result, fresh_seed)


def test_nor_while_the_voters_change():
    total = Result()
    for index in range(5):
        total.add(VoterChanges(11, index).run(50))
    assert total.violations == []
    for seen in ("accepted", "recovered", "lost_majorities", "unseen_voters"):
        assert total.counts[seen] > 3, seen
    for refusal in ("cluster.voters-unsafe", "cluster.voters-changed", "cluster.voter-runs"):
        assert total.counts[refusal] > 3, refusal


def test_a_cluster_that_faults_kept_from_electing_elects_when_they_pause():
    """After a planned stop the voters restart too often to outwait its promise of 73 s, and one has lost its file."""
    result = Scenario(4254280122, 3).run(ELECTIONS_A_RUN)
    assert result.violations == []
    assert result.counts["starved"] == 1


def test_a_cluster_that_does_not_elect_without_faults_is_stuck():
    scenario = Scenario(1, 0, voters=3, profile="rough")
    scenario.world.loss = 1.0
    result = scenario.run(1)
    assert result.counts["stuck"] == 1
    assert result.violations == [Mentions("no master after 300 s without faults")]


def test_a_lost_master_is_replaced_within_the_lease_and_three_seconds():
    takeovers, handovers = [], []
    for index in range(4):
        result = Scenario(21, index, profile="calm").run(100)
        assert result.violations == []
        takeovers += result.takeovers
        handovers += result.handovers
    lease_seconds = 6.0
    takeovers.sort()
    handovers.sort()
    assert len(takeovers) > 200
    assert takeovers[len(takeovers) * 95 // 100] <= lease_seconds + 3.0
    assert takeovers[-1] <= 2 * lease_seconds  # no election is lost to two that wait for each other
    assert len(handovers) > 50
    assert handovers[len(handovers) // 2] < 0.1
    assert handovers[-1] < 1.0


def test_the_same_seed_plays_the_same_run():
    first, second = (simulate(300, seed=5) for _ in range(2))
    assert line(first, 5) == line(second, 5)
    assert line(simulate(300, seed=6), 5) != line(first, 5)


def test_all_kinds_of_faults_happen():
    counts = simulate(1600, seed=3).counts
    for fault in ("partitions", "one_way", "freezes", "crashes", "lost_files", "mishaps", "switchovers"):
        assert counts[fault] > 10, fault
    assert counts["raised"] > 0
    assert counts["planned_stops"] > 0


def calm_cluster():
    scenario = Scenario(1, 0, voters=3, profile="calm")
    world = scenario.world
    world.on_served = lambda _: None

    def play(seconds):
        world.run(100, latest=world.now + seconds)

    play(30.0)
    master = world.nodes[world.master]
    return scenario, world, master, play


def test_a_later_epoch_during_the_long_lease_keeps_its_length_in_the_files():
    scenario, world, master, play = calm_cluster()
    epoch = master.epoch
    assert master.extend_lease()
    play(0.1)
    long_seconds = master.disk.promise_seconds
    assert long_seconds > 60
    other = next(node for node in scenario.nodes if node is not master)
    other.disk = dataclasses.replace(other.disk, epoch=epoch + 1)  # of an attempt that came to nothing
    for node in (other, master):
        node.end_daemon()
        node.start()
    play(10.0)
    assert world.serving[master.name] > epoch
    assert [node.disk.promise_seconds for node in scenario.nodes] == pytest.approx([long_seconds] * 3)


@pytest.mark.parametrize(("away_seconds", "same_meta"), [(1.0, True), (55.0, True), (65.0, False)])
def test_a_planned_stop_keeps_the_meta_service_for_a_minute(away_seconds, same_meta):
    scenario, world, master, play = calm_cluster()
    before = (dict(world.serving), master.meta_run)
    assert master.extend_lease()
    play(0.1)
    master.end_daemon()
    play(away_seconds)
    master.start()
    play(80.0)
    assert ((world.serving, master.meta_run) == before) is same_meta
    # The long promise has run out, in the files too: a failover is as quick as ever.
    assert all(node.disk.promise_seconds == node.config.promise_seconds for node in scenario.nodes)
    world.nodes[world.master].end_host()
    play(9.0)
    assert world.serving
    assert world.violations == []


@pytest.mark.parametrize("voters", [3, 5])
def test_a_cluster_whose_majority_lost_its_files_stays_without_a_master(voters):
    """The others cannot know what was granted, so nobody may go on by himself: an operator has to say."""
    scenario = Scenario(1, 0, voters=voters, profile="calm")
    world = scenario.world
    world.on_served = lambda _: None
    world.run(1)
    for node in scenario.nodes[: scenario.nodes[0].config.quorum]:
        node.end_host()
        node.disk = None
        node.reboot()
    elections = world.elections
    world.run(elections + 10, latest=world.now + 600.0)
    # The one that was the master may still have ended its lease; none has been gained since.
    assert world.elections == elections
    assert world.serving == {}
    told = "\n".join(str(node.elector.view(node.local()).why) for node in scenario.nodes)
    assert told == Mentions("waiting", "learn the epoch")
