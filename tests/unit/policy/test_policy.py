"""[policy] knows every rule, every key is read by something, and invalid values are refused."""

import re
from pathlib import Path
from typing import get_args

import pytest
from pydantic import ValidationError

import kvtierd.policy
from kvtierd.policy.rules.registry import RULES
from kvtierd.settings.policy import PolicySettings, RuleName

SOURCES = Path(kvtierd.policy.__file__).parent


def test_the_settings_name_exactly_the_registered_rules_and_the_retired_one():
    assert [name for name in get_args(RuleName) if name != "pool-unbalanced"] == list(RULES)


def test_the_retired_rule_and_its_key_are_still_accepted():
    assert PolicySettings(off=["pool-unbalanced"], unbalanced=0.5).off == ("pool-unbalanced",)


def test_every_key_is_read_by_a_rule_or_a_limit():
    text = "".join(
        p.read_text() for p in (*SOURCES.rglob("*.py"), *SOURCES.parent.glob("engines/*/watch.py"))
    )
    read = {name.removesuffix("_seconds") for name in re.findall(r"policy\.(\w+)", text)}
    read |= set(re.findall(r'yield "(\w+_per_hour)"', text))  # the budgets are looked up by name
    assert PolicySettings.model_fields.keys() - read == {"unbalanced"}


@pytest.mark.parametrize("name", RULES)
def test_every_rule_has_a_hold_time(name):
    assert RULES[name].hold_seconds(PolicySettings()) >= 0


@pytest.mark.parametrize(
    "wrong",
    [
        {"window": "2m"},
        {"off": ["pool-smal"]},
        {"evict_high_least": 95},
        {"evict_high_most": 100},
        {"reversal": "1m"},
        {"actions_per_hour": -1},
        {"grow_hit_rate": 70},
        {"unregistered": "reboot"},
        {"pool_small": True},
        {"cooldown": 15},
    ],
)
def test_what_makes_no_sense_is_refused(wrong):
    with pytest.raises(ValidationError):
        PolicySettings(**wrong)
