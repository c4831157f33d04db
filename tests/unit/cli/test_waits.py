"""What apply --wait and restart say while they wait, and when they give up."""

import threading
from unittest import mock

import pytest

from kvtierd.cli import main
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from tests.support.verdict_lab import JudgedChange
from tests.support.waiting import LONGEST_SECONDS

A, B = "kvtier-engine-a", "kvtier-engine-b"
OTHER_HOST = "its part on b still has the old options; run kvtierctl apply there too"
EDIT = "the settings were edited"


def engine(unit=A, state="ready", pid=1, failures=0, error="", **fields):
    failed = pb.FailedStarts(count=failures, error=error, advice="kvtierctl rollback" if error else "")
    return pb.Unit(id=unit, kind="engine", state=state, pid=pid, failed_starts=failed, **fields)


def status(*units, pending=(), waits=None, halted=(), **fields):
    reasons = (waits or {}) | dict.fromkeys(halted, "a did not come back")
    return pb.StatusReply(
        units=units,
        pending_restarts=[*pending, *reasons],
        waiting_restarts=[{"unit": unit, "why": why} for unit, why in reasons.items()],
        halted_restarts=[{"unit": unit, "why": reasons[unit]} for unit in halted],
        **fields,
    )


@pytest.fixture
def watch():
    """Applies a change, and returns the verdict, its reason and the progress. The last status stays for ever."""

    def run(before, *statuses, **change):
        judged = JudgedChange(pb.ReloadReply(**change or {"stale_units": [A]}))
        judgement = judged.run(before, *statuses)
        return judgement.verdict, judgement.checks[-1].detail, judged.progress

    return run


def test_apply_keeps_waiting_for_the_other_host_and_says_so(watch):
    waiting = status(engine(stale=True), waits={A: OTHER_HOST})
    verdict, _, progress = watch(status(engine()), *[waiting] * 150, status(engine(pid=2)))
    assert (verdict, set(progress)) == ("ready", {f"the restart of {A} waits: {OTHER_HOST}"})
    verdict, why, _ = watch(status(engine()), waiting)
    assert (verdict, why) == ("unproven", f"not tried: after 100 s, the restart of {A} waits: {OTHER_HOST}")


@pytest.mark.parametrize(
    ("other_before", "other_now", "expected"),
    [
        (engine(B), engine(B, pid=2), "unproven"),
        (engine(B), engine(B, "starting", pid=2), "bad"),
        (engine(B), engine(B, "planned", pid=None), "bad"),
        (engine(B), engine(B, "degraded", pid=2), "bad"),
        (engine(B, "failed", pid=None), engine(B, "planned", pid=None), "unproven"),
        (engine(B, "failed", pid=None), engine(B, "planned", pid=None, blocked=True), "bad"),
    ],
)
def test_the_timeout_is_bad_only_if_a_unit_has_had_the_change(watch, other_before, other_now, expected):
    now = status(engine(stale=True), other_now, waits={A: "the turn"})
    assert watch(status(engine(), other_before), now, stale_units=[A, B])[0] == expected


def test_a_new_process_whose_restart_does_not_end_has_been_tried(watch):
    assert watch(status(engine()), status(engine(pid=2), pending=[A]))[0] == "bad"


def test_the_first_failed_start_is_bad_even_if_the_next_has_begun(watch):
    next_start = status(engine(state="starting", pid=3, failures=1, error="out of memory"))
    verdict, why, _ = watch(status(engine()), next_start, status(engine(pid=3)))
    assert (verdict, why) == ("bad", f"{A} does not start: out of memory")


@pytest.mark.parametrize(
    "meanwhile",
    [
        engine(state="backoff", pid=None, failures=4, error="out of memory"),
        engine(state="failed", pid=None, failures=4, error="out of memory"),
        engine(state="backoff", pid=None, failures=5, restarts=3),
    ],
    ids=["earlier-failure", "earlier-end", "failure-with-other-settings"],
)
def test_a_failure_from_before_the_change_is_not_blamed_on_it(watch, meanwhile):
    before = status(engine(state="failed", pid=None, failures=4, error="out of memory"))
    statuses = status(meanwhile, pending=[A]), status(engine(pid=2))
    assert watch(before, *statuses, changed_files=["config"])[0] == "ready"


def test_a_halt_is_waited_out_while_the_failed_engine_tries_again(watch):
    halted = engine(B, stale=True)
    statuses = [
        *[status(engine(stale=True), halted, waits={A: "the turn"}, halted=[B])] * 30,
        *[status(engine(stale=True), halted, pending=[A], halted=[B])] * 30,
        *[status(engine(state="starting", pid=2), halted, pending=[A], halted=[B])] * 30,
        *[status(engine(pid=2), halted, halted=[B])] * 5,
    ]
    before = status(engine(), engine(B))
    lifted = status(engine(pid=2), engine(B, pid=2))
    assert watch(before, *statuses, lifted, stale_units=[A, B])[0] == "ready"
    verdict, why, _ = watch(before, *statuses, stale_units=[A, B])
    assert (verdict, why) == ("unproven", f"{B} was not restarted: a did not come back")


def test_a_unit_that_was_failing_before_holds_up_a_halted_change_only_during_its_try(watch):
    before = status(engine(state="backoff", pid=None), engine(B))
    trying = status(engine(state="starting"), engine(B, stale=True), pending=[A], halted=[B])
    lifted = status(engine(), engine(B, pid=2))
    assert watch(before, *[trying] * 30, lifted, stale_units=[B])[0] == "ready"
    failing = status(engine(state="backoff", pid=None), engine(B, stale=True), pending=[A], halted=[B])
    assert watch(before, *[failing] * 30, lifted, stale_units=[B])[0] == "unproven"


class Daemon:
    """Shows ``statuses`` one by one after a request for a restart, and answers that when all have been seen."""

    def __init__(self, before, *statuses, **notes):
        self.requests = []
        self._status = before
        self._statuses = list(statuses)
        self._notes = notes
        self._has_shown_all = threading.Event()

    def answer(self, rpc, request):
        if rpc == "ControlUnit":
            self.requests.append(request)
            assert not self._statuses or self._has_shown_all.wait(LONGEST_SECONDS)
            return pb.ControlUnitReply(unit=self._status.units[0], **self._notes)
        if self.requests and self._statuses:
            self._status = self._statuses.pop(0)
            if not self._statuses:
                self._has_shown_all.set()
        return self._status


@pytest.fixture
def restart(tmp_path, monkeypatch, capsys):
    """Runs kvtierctl restart, and returns the exit code, stdout and stderr."""
    monkeypatch.setattr("kvtierd.cli.restart_progress.POLL_SECONDS", 0.001)

    def run(daemon, *options):
        with (
            mock.patch.object(ControlClient, "_call", side_effect=daemon.answer),
            pytest.raises(SystemExit) as ended,
        ):
            main(["restart", "a", *options, "--socket", str(tmp_path / "socket")])
        return ended.value.code, *capsys.readouterr()

    return run


def test_restart_says_what_it_waits_for_and_names_a_failed_start_once(restart):
    failed = [status(engine(state="starting", failures=count, error="out of memory")) for count in (1, 2)]
    daemon = Daemon(status(engine()), status(engine(), waits={A: "the turn"}), *failed, status(engine(pid=2)))
    code, out, err = restart(daemon)
    assert (code, out) == (0, "engine-a is ready\n")
    assert "the restart of engine-a waits: the turn" in err
    assert err.count("a start of engine-a has failed: out of memory; kvtierctl rollback") == 1


def test_restart_does_not_report_an_earlier_failure_as_its_own(restart):
    before = status(engine(state="backoff", pid=None, failures=1, error="out of memory"))
    code, _, err = restart(Daemon(before, before, status(engine(failures=1))))
    assert (code, "has failed" in err) == (0, False)


@pytest.mark.parametrize(
    ("unit", "words"),
    [
        (engine(), "the restart of engine-a is queued"),
        (engine(state="stopped", suspended=True), "is on standby"),
    ],
)
def test_restart_without_a_wait_does_not_call_the_old_process_ready(restart, unit, words):
    code, out, _ = restart(Daemon(status(unit)), "--wait", "0")
    assert (code, words in out, "ready" in out) == (0, True, False)


@pytest.mark.parametrize(
    ("is_terminal", "options", "answer", "is_restarted"),
    [
        (True, [], False, False),
        (True, [], True, True),
        (True, ["--yes"], False, True),
        (True, ["--json"], False, True),
        (False, [], False, True),
    ],
)
def test_restart_names_an_edit_first_and_asks_on_a_terminal(
    restart, monkeypatch, is_terminal, options, answer, is_restarted
):
    monkeypatch.setattr("kvtierd.cli.units.is_interactive", lambda: is_terminal)
    monkeypatch.setattr("typer.confirm", lambda _: answer)
    daemon = Daemon(
        status(engine(), edit_note=EDIT), note=f"{EDIT}; blocks are lost", loss_note="blocks are lost"
    )
    code, _, err = restart(daemon, *options)
    assert (code, bool(daemon.requests)) == (0 if is_restarted else 1, is_restarted)
    assert (err.count(EDIT), "warning: blocks are lost" in err) == (1, is_restarted)


def test_an_edit_that_is_found_only_during_the_restart_is_named_too(restart):
    assert EDIT in restart(Daemon(status(engine()), note=EDIT))[2]
