"""``[meta] kill_silent_after`` and ``[meta] env``."""

import pytest
from pydantic import ValidationError

from kvtierd.plan.units import META_ID, engine_id, pool_id
from kvtierd.settings.difference import diff_settings
from tests.support.plan_lab import configured, engine, host, plan


@pytest.mark.parametrize(("written", "seconds"), [("2m", 120), ("5s", 5), ("never", None)])
def test_the_time_until_the_kill_changes_without_a_restart(written, seconds):
    default = plan(configured(), host("a3-16dies")).unit(META_ID)
    meta = plan(configured(meta={"kill_silent_after": written}), host("a3-16dies")).unit(META_ID)
    assert (default.readiness.liveness_seconds, meta.readiness.liveness_seconds) == (10, seconds)
    assert meta.digest == default.digest
    assert len(diff_settings(configured(), configured(meta={"kill_silent_after": written}))) == 1


@pytest.mark.parametrize(
    ("written", "policy", "expected"),
    [
        ("10s", {}, (30, ())),
        ("2m", {}, (120, ())),
        ("never", {}, (30, ("meta-hung",))),
        ("never", {"meta_hung": "1m"}, (60, ())),
    ],
)
def test_the_rule_does_not_kill_sooner_unless_its_time_is_written(written, policy, expected):
    effective = configured(meta={"kill_silent_after": written}, policy=policy).effective_policy
    assert (effective.meta_hung, effective.off) == expected


@pytest.mark.parametrize(
    "meta",
    [
        *({"kill_silent_after": value} for value in (0, "1s", "off", False, [])),
        *({"env": env} for env in ({"A=B": ""}, {"A": "\0"}, {"MMC_LOCAL_CONFIG_PATH": "/a"})),
    ],
)
def test_wrong_values_are_refused(meta):
    with pytest.raises(ValidationError):
        configured(meta=meta)


def test_variables_reach_metaservice_and_holders_and_win():
    env = {"ACL_OP_INIT_MODE": "0", "LD_LIBRARY_PATH": "/own:$LD_LIBRARY_PATH:$NOTHING/lib"}
    before = plan(configured(engine=[engine()]), host("a3-16dies"))
    made = plan(configured(meta={"env": env}, engine=[engine()]), host("a3-16dies"))
    for unit in (META_ID, pool_id(0)):
        assert made.unit(unit).env["ACL_OP_INIT_MODE"] == "0"
        assert made.unit(unit).env["LD_LIBRARY_PATH"] == "/own:" + before.unit(unit).env["LD_LIBRARY_PATH"]
    assert made.unit(engine_id("e")) == before.unit(engine_id("e"))
    assert "memcache.env-unknown" in [note.code for note in made.notes]


def test_a_container_gets_a_secret_by_name():
    meta = {"runner": "docker", "image": "vllm-memcache-a3", "env": {"MY_TOKEN": "very-private"}}
    made = plan(configured(meta=meta), host("a3-16dies"))
    holder = made.unit(pool_id(0))
    assert "MY_TOKEN" in holder.argv
    assert "very-private" not in f"{holder.argv} {made.shown()}"
