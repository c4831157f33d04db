"""Parts of a multi-host engine, with heartbeats that come late or not at all."""

import dataclasses
import random

import pytest

from kvtierd.cluster.peers.facts import PartRun
from kvtierd.engines.part_runs import Pairing, why_not_start


class Part:
    def __init__(self, name, state="ready"):
        self.name, self.pairing, self.heard = name, Pairing(), {}
        self.starts, self.running, self.state = 1, True, state

    def run(self, **changes):
        own = PartRun(
            "e", f"{self.name}{self.starts}", self.running, self.state if self.running else "backoff"
        )
        return dataclasses.replace(own, partners=self.pairing.announced_partners, **changes)

    def round(self, now):
        self.pairing.update(self.name, self.run(), self.heard, "a", now)
        if self.pairing.broken:
            self.running = False
        elif not self.running and why_not_start(self.name, self.heard) is None:
            self.starts, self.running = self.starts + 1, True


def live(parts, rng, start, seconds=60):
    for tick in range(seconds * 10):
        one, other = rng.sample(parts, 2)
        one.round(start + tick / 10)
        if rng.random() < 0.5:
            one.heard[other.name], other.heard[one.name] = other.run(), one.run()


@pytest.mark.parametrize("seed", range(30))
def test_one_failure_restarts_every_part_once(seed):
    rng = random.Random(seed)
    parts = [Part(name) for name in "abcd"[: rng.randint(2, 4)]]
    live(parts, rng, 0)
    rng.choice(parts).running = False
    live(parts, rng, 60)
    assert [(part.starts, part.running, len(part.pairing.partners)) for part in parts] == [
        (2, True, len(parts) - 1)
    ] * len(parts)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize(
    ("state_before", "restarted", "state", "starts"),
    [
        ("ready", 0, "starting", [2, 2]),  # a run that has served takes no new partner
        ("starting", 0, "ready", [2, 1]),
        ("starting", 0, "starting", [3, 2]),
        ("starting", 1, "ready", [2, 3]),
    ],
)
def test_runs_that_may_have_connected_unseen_end_or_serve_together(
    seed, state_before, restarted, state, starts
):
    pair = [Part("a", state_before), Part("b", state_before)]
    live(pair, random.Random(seed), 0, 5)
    part = pair[restarted]
    part.heard, part.starts, part.state = {}, 2, state
    part.round(50)
    live(pair, random.Random(seed), 60)
    assert [(part.starts, part.running) for part in pair] == [(count, True) for count in starts]
    assert [part.pairing.partners for part in pair] == [{"b": f"b{starts[1]}"}, {"a": f"a{starts[0]}"}]


@pytest.fixture
def pair():
    parts = [Part("a"), Part("b")]
    live(parts, random.Random(0), 0, 5)
    return parts


def test_a_silent_node_stops_nothing_and_holds_an_orderly_restart_back(pair):
    head, _ = pair
    head.pairing.update("a", head.run(), {"b": None}, "", 100)
    assert not head.pairing.broken
    assert "does not answer" in head.pairing.why_not_restart(head.run(), {"b": None}, "", for_settings=False)
    assert why_not_start("a", {"b": None}) is None


def test_a_follower_that_waits_to_be_stopped_does_not_cut_the_heads_drain_short(pair):
    head, follower = pair
    head.pairing.update("a", head.run(), {"b": follower.run(state="stopping", order="stop")}, "", 100)
    assert not head.pairing.broken
    head.pairing.update("a", head.run(), {"b": follower.run(state="stopping", reason="unhealthy")}, "", 100)
    assert head.pairing.broken == "its part on b has ended (unhealthy)"


def test_the_last_order_counts_once():
    pairing, others = (
        Pairing(),
        {"b": PartRun("e", order="stop", order_number=5), "c": PartRun("e", order="start", order_number=4)},
    )
    assert [pairing.adopt_newer_order(others), pairing.adopt_newer_order(others)] == ["stop", ""]


def test_a_follower_outlives_a_head_that_finishes_its_requests(pair):
    head, follower = pair
    follower.pairing.update("b", follower.run(), {"a": head.run(state="stopping")}, "a", 100)
    assert not follower.pairing.broken


def test_a_part_does_not_start_while_its_old_partner_still_runs(pair):
    head, follower = pair
    follower.running = False
    follower.round(100)
    assert not follower.running
    assert why_not_start("b", follower.heard) == "waits for the last run of its part on a to end"

    head.heard["b"] = follower.run()
    head.round(101)
    follower.heard["a"] = head.run()
    follower.round(102)
    assert not head.running
    assert follower.running


@pytest.mark.parametrize(("there", "waits"), [("old", True), ("new", False), ("", False)])
def test_another_model_waits_until_every_node_that_tells_has_applied_it(there, waits):
    run = PartRun("e", "a1", running=True, state="ready", weights="old")
    others = {"b": dataclasses.replace(run, instance="b1", weights=there)}
    pairing = Pairing()
    pairing.update("a", run, others, "", 0.0)
    assert pairing.why_not_restart(run, others, "", for_settings=True) is None
    why = pairing.why_not_restart(dataclasses.replace(run, weights="new"), others, "", for_settings=True)
    assert ("on b still has the old model" in (why or "")) is waits
