"""Conformance checks for a driver's parsers and HTTP calls. A failed check shows its docstring to the user."""

import functools
import itertools
import json
import math
import posixpath
import re
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlsplit

from kvtierd.plan.engine import EngineObservation, HttpCall, Tier, TierTokens
from kvtierd.testing.guard import watched
from kvtierd.testing.hostile import (
    HARMLESS_LINES,
    OUTPUT_LINES,
    SGLANG_METRICS,
    VLLM_METRICS,
    big_metrics,
    hostile_bodies,
    hostile_lines,
    hostile_metrics,
    long_lines,
)
from kvtierd.testing.subject import (
    ConformanceRule,
    Subject,
    accepted,
    ask,
    ask_or_refusal,
    expect,
    same_type,
    situations,
)

_PATH = re.compile(r"/[!-~]*")
_LINE_SECONDS = 0.25
_TIERS: tuple[Tier, ...] = ("L1", "L2", "L3")


def _recorded_scrapes(subject: Subject) -> Iterator[str]:
    """Yields the subject's recorded metrics, then the built-in samples of vLLM and SGLang."""
    yield from (*subject.metrics, VLLM_METRICS, SGLANG_METRICS)


def _call_observe(subject: Subject, what: str, text: str) -> EngineObservation | None:
    """Returns the driver's observation of the text, or ``None`` for a ``ValueError``. Other faults fail the check."""
    observation = ask_or_refusal(f"observe() of {what}", lambda: subject.driver.observe(text))
    if observation is not None:
        same_type(f"observe() of {what}", observation, EngineObservation)
    return observation


def _expect_values_in_range(what: str, observation: EngineObservation) -> None:
    """Fails the check unless every number is finite and not negative, and every rate or ratio is at most 1."""
    for field, value in _reported_numbers(observation):
        is_valid = not isinstance(value, bool) and value >= 0 and math.isfinite(value)
        expect(is_valid, f"{what}: {field} is {value}")
        if field.endswith(("_rate", "_ratio")):
            expect(value <= 1, f"{what}: {field} is {value}; shares go from 0 to 1")


def _reported_numbers(observation: EngineObservation) -> Iterator[tuple[str, float]]:
    """Yields (field, number) for each reported number, including those in tables. Texts and flags are left out."""
    for field, value in _reported_values(observation):
        is_text_or_flag = type(observation).model_fields[field].annotation in (str | None, bool | None)
        if isinstance(value, dict):
            yield from ((field, number) for number in value.values())
        elif not is_text_or_flag:
            yield field, value


def _reported_values(observation: EngineObservation | None) -> Iterator[tuple[str, Any]]:
    """Yields (field, value) for each field that is not ``None``, except ``fatal`` and ``paused``."""
    for field, value in observation or ():
        if value is not None and field not in {"fatal", "paused"}:
            yield field, value


def observe_hostile(subject: Subject) -> None:
    """For any input, observe() returns an observation or raises ValueError."""
    for what, text in hostile_metrics():
        _call_observe(subject, what, text)


def observe_quick(subject: Subject) -> None:
    """A large body is read within the second that the daemon allows."""
    for what, text in big_metrics():
        _call_observe(subject, what, text)


def observe_nothing(subject: Subject) -> None:
    """A text without the engine's metrics yields None for every value, never zero."""
    for what, text in itertools.islice(hostile_metrics(), 6):  # the later ones hold engines' metrics
        observation = _call_observe(subject, what, text)
        figures = dict(_reported_values(observation))
        expect(not figures, f"observe() of {what} made up {figures}: what is missing is None")


def observe_reads(subject: Subject) -> None:
    """Reads a recorded scrape, if the engine has metrics."""
    context = accepted(subject)
    if ask("metrics_url()", lambda: subject.driver.metrics_url(context)) is None:
        return
    results = [_call_observe(subject, "a recorded scrape", text) for text in _recorded_scrapes(subject)]
    observations = [observation for observation in results if observation is not None]
    for observation in observations:
        _expect_values_in_range("observe() of a recorded scrape", observation)
    expect(
        any(dict(_reported_values(observation)) for observation in observations),
        "observe() reads nothing from vLLM's or SGLang's metrics, and no other scrape was given:"
        " record one of your engine and name it with --kvtierd-plugin-metrics FILE",
    )


def observe_missing(subject: Subject) -> None:
    """A metric that is missing leaves None, never 0: the recorded scrapes hold no zero."""
    for text in _recorded_scrapes(subject):
        lines = [line for line in text.splitlines() if line and not line.startswith("#")]
        names = list(dict.fromkeys(_metric_name(line) for line in lines))
        zeros = {_metric_name(line) for line in lines if float(line.rpartition(" ")[2] or "nan") == 0}
        for name in names:
            its_lines = [line for line in lines if _metric_name(line) == name]
            other_lines = [line for line in lines if _metric_name(line) != name]
            for what, part in (("only", its_lines), ("all but", other_lines)):
                if any(_metric_name(line) in zeros for line in part):
                    continue
                observation = _call_observe(subject, f"{what} {name}", "\n".join(part) + "\n")
                made_up = [field for field, value in _reported_values(observation) if value == 0]
                expect(
                    not made_up,
                    f"observe() of {what} {name}: {', '.join(made_up)} is 0, but it is not there: say None",
                )


def observe_progress(subject: Subject) -> None:
    """Where a driver offers ``progress``: it grows with the engine's counters, and with nothing that moves in a hang."""
    for text in _recorded_scrapes(subject):
        first = _call_observe(subject, "a recorded scrape", text)
        if first is None or first.progress is None:
            continue
        again = _call_observe(subject, "a recorded scrape", text)
        expect(
            again and again.progress == first.progress, "progress differs between two readings of one scrape"
        )
        lines = [line for line in text.splitlines() if line and not line.startswith("#")]
        grows = False
        for name in dict.fromkeys(_metric_name(line) for line in lines):
            changed = "".join(
                f"{_with_larger_value(line) if _metric_name(line) == name else line}\n" for line in lines
            )
            observation = _call_observe(subject, f"a larger {name}", changed)
            if observation is None or observation.progress == first.progress:
                continue
            expect((observation.progress or 0) > first.progress, f"progress falls when {name} grows")
            expect(
                (observation.running, observation.waiting) == (first.running, first.waiting)
                and not name.startswith(("process_", "python_", "http_")),
                f"progress grows with {name}, which also moves while the engine hangs",
            )
            grows = True
        expect(grows, "progress grows with no metric of the scrape: a busy engine would count as hung")


def _with_larger_value(line: str) -> str:
    """Returns the metric line with 1000 added to its value."""
    sample, _, value = line.rpartition(" ")
    return f"{sample} {float(value) + 1000}"


def _metric_name(line: str) -> str:
    return re.split(r"[{ ]", line)[0]


def _call_read_line(subject: Subject, what: str, line: str) -> EngineObservation | None:
    """Returns the driver's result for the line. An exception, a timeout or a wrong type fails the check."""
    observation = ask(f"read_line() of {what}", lambda: subject.driver.read_line(line), seconds=_LINE_SECONDS)
    if observation is not None:
        same_type(f"read_line() of {what}", observation, EngineObservation)
    return observation


def read_line_hostile(subject: Subject) -> None:
    """Any line: an observation or None, never an exception."""
    for what, line in hostile_lines():
        _call_read_line(subject, what, line)


def read_line_quick(subject: Subject) -> None:
    """64 KiB in a quarter of a second: it sees every line of output."""
    for what, line in long_lines():
        _call_read_line(subject, what, line)


def read_line_half(subject: Subject) -> None:
    """A truncated line yields the same values as the whole line, or none."""
    for line in (*subject.lines, *OUTPUT_LINES):
        whole = _call_read_line(subject, repr(line), line)
        figures = dict(_reported_values(whole))
        if whole:
            _expect_values_in_range(f"read_line() of {line!r}", whole)
        for end in range(len(line)):
            observation = _call_read_line(subject, repr(line[:end]), line[:end])
            for field, value in _reported_values(observation):
                expect(
                    field not in figures or value == figures[field],
                    f"read_line() of half a line, ...{line[max(end - 40, 0) : end]!r}: {field} is {value};"
                    f" the whole line says {figures.get(field)}",
                )


def read_line_harmless(subject: Subject) -> None:
    """Ordinary lines are not reported as fatal, which would mark the engine as degraded."""
    for line in (*HARMLESS_LINES, *OUTPUT_LINES):
        observation = _call_read_line(subject, repr(line), line)
        expect(observation is None or observation.fatal is None, f"read_line() takes {line!r} for fatal")


def metrics_url(subject: Subject) -> None:
    """An http address that can be reached from this host, of the engine's own port or a claimed one; or None."""
    for situation, context in situations(subject):
        url = ask(f"metrics_url() with {situation}", functools.partial(subject.driver.metrics_url, context))
        if url is None:
            continue
        same_type("metrics_url()", url, str)
        parts = urlsplit(url)
        expect(
            parts.scheme == "http" and parts.hostname and parts.port,
            f"metrics_url() with {situation} is {url!r}, not http://HOST:PORT/PATH",
        )
        expect(
            parts.hostname not in {"0.0.0.0", "::"},
            f"metrics_url() with {situation} is {url!r}: nobody can connect to that",
        )
        launch = ask("launch()", functools.partial(subject.driver.launch, context))
        engine_ports = {context.port, *launch.extra_ports.values()}
        expect(
            parts.port in engine_ports,
            f"metrics_url() with {situation} is {url!r}, which is none of the engine's ports {sorted(engine_ports)}",
        )


def generation(subject: Subject) -> None:
    """generation() is pure and returns a valid HTTP call."""
    for situation, context in situations(subject):
        with watched() as touched:
            call = ask(
                f"generation() with {situation}", functools.partial(subject.driver.generation, context)
            )
        expect(not touched, f"generation() is not pure: {'; '.join(touched[:3])}")
        _expect_valid_http_call(f"generation() with {situation}", call)


def _expect_valid_http_call(what: str, call: object) -> None:
    if not isinstance(call, HttpCall):
        same_type(what, call, HttpCall)
        return
    expect(_PATH.fullmatch(call.path), f"{what}: the path {call.path!r} is not like '/v1/completions'")
    expect(call.ok and all(100 <= status <= 599 for status in call.ok), f"{what}: ok is {call.ok}")
    expect(
        call.bearer_file is None or posixpath.isabs(call.bearer_file),
        f"{what}: bearer_file {call.bearer_file!r} is not an absolute path",
    )
    try:
        json.dumps(call.body, allow_nan=False)
    except (TypeError, ValueError) as error:
        expect(holds=False, message=f"{what}: the body is no JSON: {error}")


def generated(subject: Subject) -> None:
    """An answer without a text is ValueError: an engine that answers nonsense is not ready."""
    for what, body in hostile_bodies():
        text = ask_or_refusal(f"generated() of {what}", functools.partial(subject.driver.generated, body))
        expect(text is None, f"generated() found the text {text!r} in {what}; it should raise ValueError")


def tokens(subject: Subject) -> None:
    """An answer without counts is ValueError, or has only None."""
    for what, body in hostile_bodies():
        counts = ask_or_refusal(f"tokens() of {what}", functools.partial(subject.driver.tokens, body))
        if counts is None:
            continue
        same_type(f"tokens() of {what}", counts, TierTokens)
        made_up = {field: value for field, value in counts if value is not None}
        expect(not made_up, f"tokens() found {made_up} in {what}: what is missing is None")


def flush(subject: Subject) -> None:
    """For any tiers: the calls that empty them, or ValueError that says why not. No call for a tier it lacks."""
    driver = subject.driver
    context = accepted(subject)
    for size in range(len(_TIERS) + 1):
        for chosen in itertools.combinations(_TIERS, size):
            what = f"flush() of {', '.join(chosen) or 'no tier'}"
            calls = ask_or_refusal(what, functools.partial(driver.flush, context, frozenset(chosen)))
            if calls is None:
                _expect_refusal_has_reason(what, functools.partial(driver.flush, context, frozenset(chosen)))
                continue
            same_type(what, calls, tuple)
            expect(chosen or not calls, f"{what} returned {len(calls)} calls")
            expect(
                calls or chosen != ("L1",),
                f"{what} returned no call: every engine has an L1, so this empties nothing",
            )
            for call in calls:
                _expect_valid_http_call(what, call)


def l3_switch(subject: Subject) -> None:
    """Switching L3 is opt-in, works both ways or is refused with a reason, and keeps its key in a private file."""
    driver = subject.driver
    for situation, context in situations(subject):
        for wanted in (False, True):
            switch_context = context.model_copy(update={"l3_switch": wanted, "host": "127.0.0.1"})
            answers = {}
            for on in (True, False):
                what = f"l3_switch(on={on}) with {situation}, l3_switch = {str(wanted).lower()}"
                call = functools.partial(driver.l3_switch, switch_context, on=on)
                with watched() as touched:
                    calls = ask_or_refusal(what, call)
                expect(not touched, f"{what} is not pure: {'; '.join(touched[:3])}")
                if calls is None:
                    _expect_refusal_has_reason(what, call)
                    continue
                same_type(what, calls, tuple)
                expect(calls, f"{what} returned no call: what cannot be done is a ValueError that says why")
                for http_call in calls:
                    _expect_valid_http_call(what, http_call)
                answers[on] = calls
            if not answers:
                continue
            what = f"l3_switch() with {situation}"
            expect(len(answers) == 2, f"{what} gives calls one way only: L3 could not be put back")
            expect(answers[True] != answers[False], f"{what} gives the same calls for on and off")
            expect(wanted, f"{what} gives calls although the settings do not ask for it")
            launch = ask("launch()", functools.partial(driver.launch, switch_context))
            private = {f.path for f in launch.files if f.private}
            for http_call in (*answers[True], *answers[False]):
                expect(
                    http_call.bearer_file is None
                    or http_call.bearer_file in private
                    or not launch.serves_http,
                    f"{what}: {http_call.bearer_file!r} is no file of the launch with mode 0600",
                )


def _expect_refusal_has_reason(what: str, call: Callable[[], object]) -> None:
    """Runs the call, and fails the check if it raises a ``ValueError`` without a message."""
    try:
        call()
    except ValueError as error:
        expect(str(error).strip(), f"{what} raised a ValueError without a reason")


CHECKS = (
    ConformanceRule("observe-hostile", observe_hostile),
    ConformanceRule("observe-quick", observe_quick),
    ConformanceRule("observe-nothing", observe_nothing),
    ConformanceRule("observe-reads", observe_reads),
    ConformanceRule("observe-missing-is-none", observe_missing),
    ConformanceRule("observe-progress", observe_progress),
    ConformanceRule("read-line-hostile", read_line_hostile),
    ConformanceRule("read-line-quick", read_line_quick),
    ConformanceRule("read-line-half", read_line_half),
    ConformanceRule("read-line-harmless", read_line_harmless),
    ConformanceRule("metrics-url", metrics_url),
    ConformanceRule("generation", generation),
    ConformanceRule("generated", generated),
    ConformanceRule("tokens", tokens),
    ConformanceRule("flush", flush),
    ConformanceRule("l3-switch", l3_switch),
)
