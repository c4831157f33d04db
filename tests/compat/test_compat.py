"""What a release offered keeps working in every later one."""

from __future__ import annotations

import json
import tomllib
import typing
from pathlib import Path

import pytest
from pydantic import BaseModel

from kvtierd.plan import model
from kvtierd.settings import load_settings
from tests.compat.commands import every_verb
from tests.compat.compare import breaks
from tests.compat.python_api import RELEASED
from tests.compat.record import surface

HERE = Path(__file__).parent
WHAT_TO_DO = """
Gone or changed since {release}; people and programs use it:
{lines}

Keep a name that the user docs show, with its meaning. If they do not show it, or users gain by the change: add it to
tests/compat/accepted.toml with the reason, and any upgrade step to CHANGELOG.md."""


@pytest.mark.slow
def test_what_was_released_still_works():
    today = json.loads(json.dumps(surface()))
    printing = {name for name, verb in every_verb() if any("--json" in one.opts for one in verb.params)}
    recorded = set(today["kvtierctl --json"])
    corrections = tomllib.loads((HERE / "accepted.toml").read_text()).get("correction", [])
    accepted = {one["what"] for one in corrections if one["what"] and one["why"].strip()}
    found = {file.stem: list(breaks(json.loads(file.read_text()), today)) for file in RELEASED}
    assert found, "there is no record"
    for release, broken in found.items():
        lines = [str(one) for one in broken if one.what not in accepted]
        if lines:
            pytest.fail(WHAT_TO_DO.format(release=release, lines="\n".join(lines)), pytrace=False)
    assert printing == recorded, f"tests/compat/printed.py has no run of: {sorted(printing - recorded)}"
    unused = accepted - {one.what for broken in found.values() for one in broken}
    assert not unused, f"accepted.toml names what is as it was: {sorted(unused)}"


def test_a_variable_still_sets_a_key(monkeypatch):
    monkeypatch.setenv("KVTIERD_POOL__DRAM", "96MiB")
    assert load_settings(Path("examples/emulation.toml").absolute()).pool.dram == 96 * 1024**2


def test_the_plan_that_old_clients_get_has_no_field_that_came_after_0_2_0():
    """Release 0.1.0 refuses a plan with an unknown field; those of 0.2.0 are there only with its new settings."""
    released = json.loads((HERE / "released" / "0.2.0.json").read_text())["Python"]["kvtierd.plan.model"]

    def check(record, left_out):
        for name, field in record.model_fields.items():
            if field.exclude or left_out.get(name) is True:
                continue
            assert name in released[record.__name__]["attributes"], (
                f"add {record.__name__}.{name} to _NEW_FIELDS"
            )
            inner = left_out.get(name, {})
            inner = inner.get("__all__", inner) if isinstance(inner, dict) else inner
            for kind in records_in(field.annotation):
                check(kind, inner if isinstance(inner, dict) else dict.fromkeys(inner, True))

    check(model.NodePlan, model._NEW_FIELDS)


def records_in(kind):
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return [kind]
    return [record for argument in typing.get_args(kind) for record in records_in(argument)]
