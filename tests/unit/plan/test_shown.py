"""What a plan shows: everything that programs read from it, and no secret."""

import json
from pathlib import Path

import pytest

from kvtierd.node.planning.inputs import plan_for
from kvtierd.plan.model import NodePlan, Refusal
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings
from tests.support.plan_lab import FakeDriver, configured, engine, host, plan

KEYS = ("/Zm9v+YmFyYmF6cXV4/Zg==", "second-key")


@pytest.mark.parametrize("name", ["single-host-a2", "a3-standalone", "sglang-a3"])
def test_a_plan_without_secrets_is_shown_as_it_is(name):
    made = plan_for(
        load_settings(Path(f"tests/fixtures/plans/{name}.toml"), {}), host("a2-8cards"), load_plugins()
    )
    assert [unit for unit in made.units if unit.kind == "engine"]
    assert made.shown() == made


def test_secrets_of_a_unit_are_not_shown_and_the_plan_still_has_them():
    driver = FakeDriver(
        argv=("engine", "--api-key", *KEYS, "--port", "8113"),
        env={"VAULT_PASS": KEYS[0], "PYTHONHASHSEED": "0"},
        refusals=(Refusal(code="a.b", message=f"unknown: --token {KEYS[1]}"),),
    )
    made = plan(configured(engine=[engine()]), host("a2-2cards"), {"fake": driver})
    text = made.shown().model_dump_json()
    assert not [key for key in KEYS if key in text]
    planned, shown = made.units[-1], NodePlan.from_stored(json.loads(text)).units[-1]
    assert planned.argv[2:4] == KEYS
    assert shown.argv[-5:] == ("--api-key", "***", "***", "--port", "8113")
    assert {"VAULT_PASS": "***", "PYTHONHASHSEED": "0"}.items() <= shown.env.items()
    # What kvtierctl verify and bench read.
    names = ("id", "talk", "metrics_url", "plugin", "ports", "secret_files", "readiness", "uses_pool")
    assert [getattr(shown, name) for name in names] == [getattr(planned, name) for name in names]


def plan_with(value, *, in_files):
    """Returns a plan that has the value in MemCache's files, or else in an option that shapes the KV."""
    if in_files:
        meta = {"conf": {"ock.mmc.zmq.private_key": value.ljust(40, "k")}}
        return plan(configured(meta=meta, engine=[engine()]), host("a2-8cards"), {"fake": FakeDriver()})
    settings = load_settings(Path("tests/fixtures/plans/single-host-a2.toml"), {})
    (first,) = settings.engine
    changed = first.model_copy(update={"args": first.args | {"hf-overrides": {"upload": value}}})
    return plan_for(settings.model_copy(update={"engine": (changed,)}), host("a2-8cards"), load_plugins())


def as_upgraded(made):
    units = tuple(unit.model_copy(update={"earlier_digest": unit.digest}) for unit in made.units)
    return made.model_copy(update={"units": units})


@pytest.mark.parametrize(
    ("in_files", "read_digest"),
    [
        (True, lambda unit: unit.files_digest),
        (False, lambda unit: unit.earlier_digest),
        (False, lambda unit: unit.kv_keys and unit.kv_keys.options),
    ],
    ids=["files", "command", "options in the keys"],
)
def test_no_digest_in_a_shown_plan_confirms_a_guess(in_files, read_digest):
    plans = [as_upgraded(plan_with(value, in_files=in_files)) for value in ("hunter2", "hunter2", "letmein")]
    # The control: the plan's own digests tell the right guess from a wrong one.
    real, right_guess, wrong_guess = [list(map(read_digest, made.units)) for made in plans]
    assert right_guess == real != wrong_guess
    assert plans[0].shown() == plans[2].shown()
