"""No order of steps and faults makes a key point at wrong bytes, and each rule of the gate is needed for that."""

import inspect
import os
import textwrap

import pytest

from kvtierd.endpoint.gate.owner import Owner
from kvtierd.endpoint.gate.reuse import ReuseGate
from tests.sim.gate.world import World

RUNS = int(os.environ.get("GATE_RUNS") or 1000)
MAX_RUNS_FOR_A_MUTANT = 4000

MUTANTS = {
    "grants are not held": (ReuseGate._decide, "provider.owner.paid < due", "False"),
    "late additions pass": (Owner.begin_change, "return False", "return True"),
    "an unfinished write is listed": (Owner.begin_change, " and address not in self._writing", ""),
    "a key that is added again loses its claim": (
        Owner.begin_change,
        "self._leaving.discard(address)",
        "pass",
    ),
    "any answer confirms": (Owner.answered, "if confirmed:", "if True:"),
    "a replay claims nothing": (Owner.take_over, "medium == SSD", "True"),
    "an ungated list is trusted": (ReuseGate._trusts, "return history is ListHistory.GATED", "return True"),
    "an ungated list returns at any time": (
        ReuseGate._trusts,
        "return self._rebuilding and",
        "return True or",
    ),
    "a discarded list is not erased": (
        ReuseGate._accept_entries,
        "debts.extend(entries)",
        "debts.extend([])",
    ),
    "a list is trusted before it is erased": (ReuseGate._send_next_change, "not owner.debts and ", ""),
    "a purge leaves the lists": (ReuseGate.purge, "self._distrust(provider)", "pass"),
    "a grant outlives its mount": (ReuseGate._is_writable, " and is_of_this_link", ""),
    "a write outlives its mount": (ReuseGate._is_writable, " and earlier_writes_ended", ""),
    "two changes are under way": (ReuseGate._send_next_change, " or provider.change is not None", ""),
}


def test_no_key_points_at_wrong_bytes_and_keys_outlive_faults():
    kept = 0
    for seed in range(RUNS):
        world = World(seed)
        assert world.run() is None, f"seed {seed}"
        assert not world.gate.in_doubt, f"seed {seed}"
        kept += world.kept
    assert kept > RUNS / 10


@pytest.mark.parametrize("name", MUTANTS)
def test_the_model_notices_a_mutant(name, monkeypatch):
    method, old, new = MUTANTS[name]
    source = textwrap.dedent(inspect.getsource(method))
    assert source.count(old) == 1
    names = dict(method.__globals__)
    exec(source.replace(old, new), names)
    monkeypatch.setattr(method, "__code__", names[method.__name__].__code__)

    assert any(World(seed).run() for seed in range(MAX_RUNS_FOR_A_MUTANT))
