"""What the user docs of the previous release show keeps working."""

import json
from pathlib import Path

import pytest

from kvtierd.settings import load_settings
from tests.compat.commands import every_verb
from tests.compat.compare import breaks
from tests.compat.grpc_names import without_retired
from tests.compat.promises import ACCEPTED
from tests.compat.record import RECORD, surface

WHAT_TO_DO = """
Gone or changed since {release}; people and programs use it:
{lines}

Keep a name that the user docs show, with its meaning. If they do not show it, or users gain by the change: add it to
tests/compat/accepted.toml with the reason, and any upgrade step to CHANGELOG.md.
Reserve the number of a deleted gRPC field."""


@pytest.mark.slow
def test_what_was_released_still_works():
    today = json.loads(json.dumps(surface()))
    record = json.loads(RECORD.read_text())
    record["gRPC"]["messages"] = without_retired(record["gRPC"]["messages"])
    broken = list(breaks(record, today))
    if lines := [str(one) for one in broken if one.what not in ACCEPTED]:
        pytest.fail(WHAT_TO_DO.format(release=RECORD.stem, lines="\n".join(lines)), pytrace=False)

    printing = {name for name, verb in every_verb() if any("--json" in one.opts for one in verb.params)}
    recorded = set(today["kvtierctl --json"])
    assert printing == recorded, f"tests/compat/printed.py has no run of: {sorted(printing - recorded)}"

    accepted_here = {place for place in ACCEPTED if place.split(" > ")[0] in record}
    unused = accepted_here - {one.what for one in broken}
    assert not unused, f"accepted.toml names what is as it was: {sorted(unused)}"


def test_a_grpc_field_whose_number_is_not_reserved_stays_promised():
    fields = {"999": ["string"]}
    messages = {"kvtierd.v1.ActionEntry": fields, "kvtierd.v1.NoSuchMessage": fields}
    assert without_retired(messages) == {"kvtierd.v1.ActionEntry": fields}


def test_a_variable_still_sets_a_key(monkeypatch):
    monkeypatch.setenv("KVTIERD_POOL__DRAM", "96MiB")
    assert load_settings(Path("examples/emulation.toml").absolute()).pool.dram == 96 * 1024**2
