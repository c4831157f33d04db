"""What a node says about a voter that it has lost and a master that it does not hear of, with real peers."""

import pytest

from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.coordination import Coordination
from kvtierd.cluster.leadership import ClusterView
from kvtierd.cluster.membership import CONTACT_SECONDS, Membership
from kvtierd.cluster.peers.facts import ShutdownNotice
from kvtierd.cluster.peers.transport import SILENCE_SECONDS
from kvtierd.settings import Settings
from tests.support.mocks import mock_of
from tests.unit.cluster.peer_lab import Lab, running

pytestmark = pytest.mark.slow


def membership_of(node):
    settings = Settings(pool={"dram": 1 << 30}, cluster=node.network.settings)
    membership = Membership(lambda: settings, lambda: node.name)
    security = mock_of(PeerTls, problem="", own_certificate=None, validity_problems=list)
    membership.join(
        mock_of(Coordination, coordinator=node.coordinator, network=node.network, security=security)
    )
    return membership


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    # The lab's clock is not the one by which a membership judges a lease.
    monkeypatch.setattr(Membership, "is_master", property(lambda self: self.leadership.role == "master"))
    async with running(Lab(tmp_path, "abcd", observers="d")) as made:
        yield made


@pytest.mark.parametrize("fault", ["dead", "refusing"])
async def test_the_master_names_a_lost_voter_until_it_is_back(lab, monkeypatch, fault):
    monkeypatch.setattr("kvtierd.cluster.membership.CONTACT_SECONDS", CONTACT_SECONDS / 30)
    master = await lab.master()
    voter = next(lab[name] for name in "abc" if name != master.name)
    membership = membership_of(master)
    await lab.until(lambda: not membership.problems())
    if fault == "dead":
        await voter.stop()
    else:  # its settings no longer list the master
        link = voter.network.links.pop(master.name)
    (problem,) = await lab.until(membership.problems, 3)
    assert (problem.code, problem.subject) == ("cluster.voter-unreachable", voter.name)
    if fault == "dead":
        await voter.start()
    else:
        voter.network.links[master.name] = link
    await lab.until(lambda: not membership.problems())


async def test_a_master_that_is_not_heard_of_is_a_problem_until_it_is_heard_again(tmp_path):
    lab = Lab(tmp_path, "abcd", observers="d")
    async with running(lab, "d"):
        cache, membership = lab["d"].network.leader_cache, membership_of(lab["d"])
        cache.offer(ClusterView(3, "a"), 1, 126.0, "b")
        await lab.until(lambda: lab["d"].leadership.master)
        assert [each.message for each in membership.problems()] == [
            "the master a has not been heard of for 2m06s"
        ]
        cache.offer(ClusterView(3, "a"), 1, SILENCE_SECONDS - 10, "b")
        assert membership.problems() == []


async def test_a_master_that_is_only_remembered_has_no_age(tmp_path):
    lab = Lab(tmp_path, "ab", mode="static")
    async with running(lab, "b"):
        await lab.until(lambda: lab["b"].network.leader_cache.newest)
        (problem,) = membership_of(lab["b"]).problems()
        assert "a has not been heard of since this kvtierd started" in problem.message


async def test_without_a_majority_the_reason_is_not_that_no_master_is_known(lab):
    master = await lab.master()
    master.network.leader_cache.publish(ClusterView(master.leadership.epoch, master.name))
    for name in set("abc") - {master.name}:
        await lab[name].stop()
    await lab.until(lambda: master.leadership.role != "master")
    assert membership_of(master).state().master == "", "its own last view does not make it the master"
    assert membership_of(master).problems()[0].code == "cluster.no-master"
    master.coordinator._why_lost = ""  # as after a restart of its daemon
    await lab.until(lambda: "lease" not in master.leadership.why)
    assert "no master is known" not in master.leadership.why


@pytest.mark.parametrize("farewell", ShutdownNotice)
async def test_a_farewell_explains_a_silence_but_not_a_later_crash(tmp_path, farewell):
    lab = Lab(tmp_path, "ab", mode="static")
    async with running(lab):
        link = lab["a"].network.links["b"]
        assert await lab["b"].network.reach("a", 10)
        await lab["b"].network.announce_shutdown(farewell)
        await lab["b"].stop()
        await lab.until(lambda: "stopped on purpose" in link.problem)
        assert link.is_stopped == (farewell is ShutdownNotice.HOST)
        await lab["b"].start()
        assert await lab["b"].network.reach("a", 10)
        await lab["b"].stop()
        await lab.until(lambda: "nothing listens there" in link.problem)
        assert not link.is_stopped
