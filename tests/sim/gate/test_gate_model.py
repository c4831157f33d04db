"""No order of steps and faults makes a key point at wrong bytes, and each rule of the gate is needed for that."""

import collections
import functools
import inspect
import operator
import os
import textwrap

import pytest

from kvtierd.endpoint.gate import grants
from kvtierd.endpoint.gate.grants import GrantQueue
from kvtierd.endpoint.gate.ledger import ClaimLedger
from kvtierd.endpoint.gate.lost_leases import LostLeases
from kvtierd.endpoint.gate.provider import Provider
from kvtierd.endpoint.gate.reuse import ReuseGate
from tests.sim.gate.world import STEPS, World

RUNS = int(os.environ.get("GATE_RUNS") or 1000)
MAX_RUNS_FOR_A_MUTANT = 4000

MUTANTS = {
    "grants are not held": (grants._must_wait, "provider.ledger.paid_debts >= due", "True"),
    "a list is outdated before that is saved": (grants._must_wait, "not provider.is_known_outdated", "False"),
    "an earlier confirmation counts": (
        Provider.on_notice_confirmed,
        "sequence == self._awaited_notice",
        "True",
    ),
    "a trusted list stays known as outdated": (Provider.trust_list, "self.is_known_outdated = False", "pass"),
    "a block is overwritten on its way to an SSD": (
        ClaimLedger.is_adding_within,
        "rank == added_rank",
        "False",
    ),
    "late additions pass": (ClaimLedger.begin_changes, "stale.append(position)", "pass"),
    "an unfinished write is listed": (ClaimLedger.begin_changes, " and address not in self._writing", ""),
    "a key that is added again loses its claim": (
        ClaimLedger.begin_changes,
        "self._removing.discard(address)",
        "pass",
    ),
    "any answer confirms": (ClaimLedger.end_change, "if confirmed:", "if True:"),
    "a replay claims nothing": (ClaimLedger.claim_replayed, "medium == SSD", "True"),
    "an ungated list is trusted": (
        ReuseGate._can_trust_list,
        "return status is ListStatus.GATED",
        "return True",
    ),
    "an ungated list returns at any time": (
        ReuseGate._can_trust_list,
        "return self._rebuilding and",
        "return True or",
    ),
    "a discarded list is not erased": (
        ReuseGate._handle_replay_part,
        "debts.extend(entries)",
        "debts.extend([])",
    ),
    "a list is trusted before it is erased": (Provider.send_next_change, "not owner.debts and ", ""),
    "two changes are under way": (Provider.send_next_change, " or self._change is not None", ""),
    "a change overtakes the one under way": (Provider.queue_change, "self._change is None and ", ""),
    "a block takes a range of another size": (
        ClaimLedger.claim,
        "occupant[:SIZE_FIELD_BYTES] == entry[:SIZE_FIELD_BYTES]",
        "bool(occupant)",
    ),
    "a block that fits leaves no debt": (ClaimLedger.claim, "self._end_claim(address, occupant)", "pass"),
    "a purge leaves the lists": (ReuseGate.purge, "provider.distrust_list()", "pass"),
    "a broken replay stays in the index": (ReuseGate._add_provider, "registration.media", "()"),
    "a grant outlives its mount": (
        GrantQueue._find_provider_or_refuse,
        " and asked_at >= provider.mounted_at",
        "",
    ),
    "a held grant outlives its mount": (
        GrantQueue._release,
        "self._providers.get(provider.rank) is not provider",
        "False",
    ),
    "a save slips through the pause": (ReuseGate._begin_replay, "self.lost_leases.may_be_in_use", "False"),
    "a new provider does not wait": (
        ReuseGate._drop_provider,
        "self.lost_leases.record_loss(now + UNMOUNT_SECONDS)",
        "pass",
    ),
    "a provider returns under open loads": (
        ReuseGate._begin_replay,
        "if has_returned_to_same_server",
        "if False",
    ),
    "open copies are not waited for": (
        LostLeases.clear_if_copies_ended,
        " and copying_since > self._lost_at",
        "",
    ),
    "a closed link's copies are forgotten": (
        LostLeases.record_closed_link,
        ", copying_until)",
        ", -math.inf)",
    ),
    "a new endpoint assumes no copies": (LostLeases.record_takeover, "now + LEASE_SECONDS", "now"),
    "a late save goes unnoticed": (
        ReuseGate._end_writes,
        "has_lost_lease and not provider.is_paused",
        "False",
    ),
    "a first save completes a second": (ReuseGate._end_writes, "if superseded_keys else", "if False else"),
    "a gate turns off and leaves the lists": (ReuseGate._turn_off, "provider.stop_guarding(now)", "pass"),
    "a gate that has turned off holds no grant": (
        ReuseGate._hold_unparsed_grant,
        "provider.ledger.debts or ",
        "",
    ),
    "a gate steps aside and leaves the lists gated": (
        Provider.stop_guarding,
        "self.is_guarded = False",
        "return",
    ),
    "a gate steps aside and forgets its claims": (Provider.stop_guarding, "self.ledger.vacate_all()", "pass"),
    "a gate steps aside under a block on its way to an SSD": (
        grants._must_wait,
        "not provider.is_guarded and provider.ledger.adding",
        "False",
    ),
    "an unparsed grant outlives its mount": (
        GrantQueue._release,
        "grant.asked_at < self._mounts_changed_at",
        "False",
    ),
    "debts are written off before the list is known as outdated": (
        Provider.stop_guarding,
        "self.mark_outdated(now)",
        "self.mark_outdated(now); self.ledger.write_off_debts()",
    ),
}


# The faults under which a mutant does harm soonest. For the others the seed draws them.
FAULTS_FOR = {
    "an earlier confirmation counts": [],
    "a trusted list stays known as outdated": [],
    "a block is overwritten on its way to an SSD": [],
    "an unfinished write is listed": ["purge"],
    "a key that is added again loses its claim": [],
    "any answer confirms": ["fake_answer"],
    "an ungated list is trusted": ["change_master"],
    "an ungated list returns at any time": ["change_master", "cut"],
    "a broken replay stays in the index": ["crash", "kill_provider"],
    "a grant outlives its mount": ["cut"],
    "a provider returns under open loads": ["break_link_unnoticed"],
    "a closed link's copies are forgotten": ["crash"],
    "a new endpoint assumes no copies": ["kill_endpoint"],
    "a gate that has turned off holds no grant": ["send_unknown_opcode"],
    "a change overtakes the one under way": [],
    "a gate steps aside and leaves the lists gated": ["step_aside"],
    "a gate steps aside and forgets its claims": ["step_aside"],
    "a gate steps aside under a block on its way to an SSD": ["step_aside"],
    "an unparsed grant outlives its mount": ["step_aside", "cut"],
    "debts are written off before the list is known as outdated": ["step_aside"],
}


def test_no_key_points_at_wrong_bytes_and_keys_outlive_faults():
    counts = collections.Counter()
    for seed in range(RUNS):
        world = World(seed)
        assert world.run() is None, f"seed {seed}"
        assert not world.gate.in_doubt, f"seed {seed}"
        counts += world.counts
    reached = ("kept", "saves across a break", "loads across a break", "outdated lists", "late saves")
    reached += ("steps aside with open saves",)
    assert min(counts[name] for name in reached) > RUNS / 100, counts


def test_the_gate_may_step_aside_while_a_provider_applies_changes():
    """A drawn fault hardly ever meets that short moment."""
    count = 0
    for seed in range(RUNS):
        world = World(seed)
        assert world.run(lambda _, world=world: bool(world.unapplied)) is None, f"seed {seed}"
        count += world.counts["steps aside with changes under way"]
    assert count > RUNS / 100


@pytest.mark.search
@pytest.mark.parametrize("seed", range(RUNS // 25))
def test_the_gate_may_step_aside_before_any_step_of_a_run(seed):
    for step_number in range(STEPS // 3):
        is_that_step = functools.partial(operator.eq, step_number)
        assert World(seed).run(is_that_step) is None, f"before step {step_number}"


@pytest.mark.search
def test_no_key_points_at_wrong_bytes_on_fresh_seeds(fresh_seed):
    for seed in range(fresh_seed, fresh_seed + RUNS):
        assert World(seed).run() is None, f"seed {seed}"


def finds_wrong_bytes(seed, faults):
    try:
        return World(seed, faults).run()
    except KeyError:  # a mutant may break the gate's tables first, which shows no harm
        return None


@pytest.mark.search
@pytest.mark.parametrize("name", MUTANTS)
def test_the_model_notices_a_mutant(name, monkeypatch):
    method, old, new = MUTANTS[name]
    source = textwrap.dedent(inspect.getsource(method))
    assert source.count(old) == 1
    names = dict(method.__globals__)
    exec(source.replace(old, new), names)
    monkeypatch.setattr(method, "__code__", names[method.__name__].__code__)

    assert any(finds_wrong_bytes(seed, FAULTS_FOR.get(name)) for seed in range(MAX_RUNS_FOR_A_MUTANT))
