"""No heartbeat confirms a guess of a hidden value."""

import dataclasses
import json

import pytest

from kvtierd.base.migrations import migrate_hidden_values
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.rollout import halts, revision_reader
from kvtierd.rollout.records import UnitRolloutRecord, attempt_with
from kvtierd.rollout.revision import HIDDEN, change_between, planned_revision
from kvtierd.rollout.turn import Stage
from tests.support.node_lab import unit_spec
from tests.support.plan_lab import configured, engine, host, plan

UNIT = "kvtier-engine-e"
PLAN = plan(configured(engine=[engine()]), host("a2-8cards"))

# Each puts a value into the settings or the ``config`` file.
PLACES = {
    "variable": lambda value: {"env": {"UPLOAD": value}},
    "option": lambda value: {"args": {"upload": value}},
    "table": lambda value: {"args": {"extra": {"size": 1, "upload": value}}},
    "JSON": lambda value: {"args": {"extra": f'{{"upload": "{value}"}}'}},
    "docker": lambda value: {"docker_args": ("-e", f"UPLOAD={value}")},
    "file": lambda value: {"text": f"upload: {value}"},
}


@pytest.fixture
def read(monkeypatch):
    async def read_revision(text="", **fields):
        async def read_text(_):
            return text

        monkeypatch.setattr(revision_reader, "_read_option_text", read_text)
        settings = configured(engine=[engine()])
        changed = settings.engine[0].model_copy(update=fields)
        spec = unit_spec(UNIT, argv=(repr(fields),))
        planned = planned_revision(spec, PLAN, settings.model_copy(update={"engine": (changed,)}))
        return await revision_reader.with_contents(planned, None)

    return read_revision


def try_change(record, revision):
    attempt = attempt_with(Attempt("id", "a", UNIT, ""), Stage.TRYING, record.change_to(revision))
    record.record_start(revision, attempt, None)


async def fail_and_correct(read, failing, correction):
    record = UnitRolloutRecord(good=await read())
    try_change(record, await read(**failing))
    record.record_failure("it has ended")
    record.record_ready(await read(**correction), "2")
    return record


@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
async def test_peers_are_told_the_same_whatever_the_hidden_values_are(read, place):
    real, right_guess, wrong_guess = [
        await fail_and_correct(read, place(failing), place(correction))
        for failing, correction in (("hunter2", "hunter3"), ("hunter2", "hunter3"), ("letmein", "letmeout"))
    ]
    # The control: the host's own record tells the right guess from a wrong one.
    assert right_guess.attempts == real.attempts != wrong_guess.attempts
    assert real.attempts_for_peers == wrong_guess.attempts_for_peers
    assert HIDDEN in real.attempts_for_peers[0].values.values()


async def test_a_short_number_is_hidden_under_the_name_of_a_secret_option(read):
    record = await fail_and_correct(read, {"args": {"openai-key": 1234}}, {})
    assert list(record.attempts_for_peers[0].values.values()) == [HIDDEN]


async def test_a_harmless_value_is_told_by_its_hash_and_halts_no_other(read):
    too_long, shorter = ({"args": {"max-model-len": tokens}} for tokens in (1000000, 4096))
    record = await fail_and_correct(read, too_long, {})
    (told,) = record.attempts_for_peers
    assert dataclasses.replace(told, revision=record.attempts[0].revision) == record.attempts[0]
    assert halts.repeats_attempt(record.change_to(await read(**too_long)), told)
    assert not halts.repeats_attempt(record.change_to(await read(**shorter)), told)


async def test_a_peer_that_tells_the_hash_of_a_hidden_value_halts_only_that_value(read):
    """As 0.7.0 does."""
    old, failing, other = [await read(env={"UPLOAD": value}) for value in ("hunter1", "hunter2", "hunter3")]
    told = Attempt("id", "a", UNIT, Stage.TAKEN_BACK, values=change_between(old, failing).values)
    assert halts.repeats_attempt(change_between(old, failing), told)
    assert not halts.repeats_attempt(change_between(old, other), told)


def reopen(record, *unknown_fields):
    """Returns the record as it is read from a file that lacks these fields."""

    def drop_fields(table):
        return {name: value for name, value in table.items() if name not in unknown_fields}

    stored = {"engines": {UNIT: json.loads(record.model_dump_json(), object_hook=drop_fields)}}
    return UnitRolloutRecord.model_validate(migrate_hidden_values(stored)["engines"][UNIT])


def fail_before_upgrade(record, _revision):
    record.record_failure("it has ended")
    return reopen(record, "hidden_keys", "hidden_names")


def fail_without_recorded_values(record, _revision):
    record.record_failure("it has ended")
    return reopen(record, "hidden_keys", "hidden_names", "values")


def fail_after_upgrade(record, _revision):
    record = reopen(record, "hidden_keys", "hidden_names")
    record.record_failure("it has ended")
    return record


def turn_clients_away_before_upgrade(record, revision):
    record.record_ready(revision, "2", record.attempt)
    record = reopen(record, "hidden_keys", "hidden_names")
    record.record_turned_away("it answers with errors")
    return record


def turn_clients_away_after_upgrade(record, _revision):
    record = reopen(record, "hidden_keys", "hidden_names")
    tried = attempt_with(Attempt("id", "a", UNIT, ""), Stage.TRYING, record.change_to(record.starting))
    record.record_ready(record.starting, "2", tried)
    record.record_turned_away("it answers with errors")
    return record


@pytest.mark.parametrize("place", ["variable", "file"])
@pytest.mark.parametrize(
    "fail",
    [
        fail_before_upgrade,
        fail_without_recorded_values,
        fail_after_upgrade,
        turn_clients_away_before_upgrade,
        turn_clients_away_after_upgrade,
    ],
)
async def test_a_change_that_an_earlier_release_has_stored_confirms_no_guess(read, fail, place):
    records = []
    for value in ("hunter2", "hunter2", "letmein"):
        record = UnitRolloutRecord(good=await read())
        revision = await read(**PLACES[place](value))
        try_change(record, revision)
        records.append(reopen(fail(record, revision)))
    real, right_guess, wrong_guess = records
    # The control: the stored hash tells the right guess from a wrong one.
    assert right_guess.failed[0].change == real.failed[0].change != wrong_guess.failed[0].change
    assert real.attempts_for_peers == wrong_guess.attempts_for_peers


async def test_a_failure_that_an_earlier_release_has_stored_still_halts_its_change(read):
    record = UnitRolloutRecord(good=await read())
    failing = await read(env={"UPLOAD": "hunter2"})
    try_change(record, failing)
    (told,) = fail_before_upgrade(record, failing).attempts_for_peers
    assert halts.repeats_attempt(record.change_to(failing), told)
    assert not halts.repeats_attempt(record.change_to(await read(env={"OTHER": "hunter2"})), told)


async def test_a_harmless_value_is_not_hidden_when_the_file_is_read_again(read):
    record = await fail_and_correct(read, {"args": {"max-model-len": 1000000}}, {})
    assert reopen(record).attempts_for_peers == record.attempts_for_peers
