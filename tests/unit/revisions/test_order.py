"""Who tries a revision first, and what the hosts' verdicts add up to."""

import pytest

from kvtierd.revisions.model import Effect, HostReport, HostStage, Obstacle
from kvtierd.revisions.order import combine_verdicts, find_awaited_hosts, find_first_hosts, has_ended


def host(*units, stage=HostStage.WAITING, ties=(), removes=False, **fields):
    effect = Effect(units=units, ties=ties, removes_units=removes)
    return HostReport(revision_id="r", stage=stage, effect=effect, **fields)


def done(*units, verdict="ready"):
    return host(*units, stage=HostStage.DONE, verdict=verdict, detail="its reason")


BLOCKED = host("chat", stage=HostStage.BLOCKED, obstacle=Obstacle(code="c", message="it has edits"))


@pytest.mark.parametrize(
    ("reports", "absent", "first"),
    [
        pytest.param(
            {"a": host(), "b": host("chat"), "c": host("chat")}, (), ["b"], id="one that runs the unit"
        ),
        pytest.param({"a": host(), "b": host()}, (), [], id="nothing to try"),
        pytest.param({"a": host("chat"), "b": host("chat", "coder")}, (), ["b"], id="the most units"),
        pytest.param(
            {"a": host("chat"), "b": host("chat", stage=HostStage.TRYING)}, (), ["b"], id="one has begun"
        ),
        pytest.param({"a": done("chat"), "b": host("chat")}, (), [], id="it has been tried"),
        pytest.param(
            {"a": done("chat"), "b": host("chat"), "c": host("coder")}, (), ["c"], id="the next unit"
        ),
        pytest.param(
            {"a": host("chat", stage=HostStage.TRYING), "b": host("chat")}, ("a",), ["b"], id="it has died"
        ),
        pytest.param({"a": done("chat"), "b": host("chat")}, ("a",), [], id="it has died afterwards"),
        pytest.param({"a": BLOCKED, "b": host("chat")}, (), ["b"], id="it is blocked"),
        pytest.param({"a": host("x", "y", removes=True), "b": host("chat")}, (), ["b"], id="an engine moves"),
        pytest.param(
            {
                "a": host("p", ties=("1",)),
                "b": host("d", ties=("1", "2")),
                "c": host("d", ties=("2",)),
                "d": host("e"),
            },
            (),
            ["a", "b", "c"],
            id="partners, and their parts",
        ),
    ],
)
def test_the_first_hosts(reports, absent, first):
    assert find_first_hosts(reports, absent) == first


def test_nobody_begins_before_each_host_that_answers_has_checked():
    reports = {"b": host("chat"), "c": host(stage=HostStage.CHECKING)}
    assert find_awaited_hosts("abc", reports, absent=()) == ["a", "c"]
    assert find_awaited_hosts("abc", reports, absent="ac") == ["b"]
    assert not has_ended("abc", reports, absent="ac")
    assert has_ended("abc", {"a": BLOCKED, "b": done()}, absent="c")


@pytest.mark.parametrize(
    ("reports", "absent", "verdict"),
    [
        ({"a": done("chat", verdict="good"), "b": done("chat")}, (), "good"),
        ({"a": done("chat"), "b": done(verdict="unchanged")}, (), "ready"),
        ({"a": done(verdict="unchanged"), "b": done(verdict="unchanged")}, (), "unchanged"),
        ({"a": done("chat", verdict="good"), "b": done("chat", verdict="bad")}, (), "bad"),
        ({"a": done("chat", verdict="unproven"), "b": done("chat")}, (), "unproven"),
        ({"a": done("chat"), "b": BLOCKED}, (), "unproven"),
        ({"a": done("chat"), "b": host("chat", stage=HostStage.FOLLOWING)}, (), "unproven"),
        pytest.param(
            {"a": done("chat"), "b": done(verdict="unproven")}, (), "ready", id="one host is stopped"
        ),
        pytest.param(
            {"a": done(verdict="unchanged"), "b": done(verdict="unproven")}, (), "unproven", id="the only"
        ),
        pytest.param(
            {"a": done("chat"), "b": host("chat", stage=HostStage.TRYING)}, "b", "ready", id="one has died"
        ),
        pytest.param(
            {"a": done(), "b": host("chat", stage=HostStage.TRYING)}, "b", "unproven", id="the only has died"
        ),
        pytest.param({"a": done("chat")}, "b", "ready", id="one is off"),
    ],
)
def test_the_verdict_on_the_cluster(reports, absent, verdict):
    found, why = combine_verdicts("ab", reports, absent)
    assert found == verdict
    assert bool(why) == (verdict in {"bad", "unproven"})
