"""Executes a run: warms up, sends sessions in a closed or open loop, samples counters and writes the result."""

import array
import asyncio
import dataclasses
import gc
import itertools
import secrets
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any, Final, Literal

import kvtierd
from kvtierd.base.tasks import BackgroundTasks, suppress_and_log, survive_errors
from kvtierd.engines.ranks import RankAddress
from kvtierd.errors import WorkloadError
from kvtierd.tools.load import arrivals
from kvtierd.tools.load.client import Api, Dialect, OpenAiClient, TimedResponse
from kvtierd.tools.load.counters import EngineCounters, TierCounts, hit_timeline, tier_hit_rates
from kvtierd.tools.load.evictions import EvictionCounter, describe_run_evictions
from kvtierd.tools.load.measure import RequestRecord, distribution, summarize, time_per_output_token
from kvtierd.tools.load.prompts import LoadSession, warm_up_text
from kvtierd.tools.load.results import RESULT_KIND, RunFiles

DEFAULT_TOKENS: Final = 128
WARM_UP_TOKENS: Final = 16
LATE_SECONDS: Final = 0.005  # a p99 event-loop lag above this adds a note to the result
SAMPLE_SECONDS: Final = 1.0
TICK_SECONDS: Final = 0.005
OTHER_TRAFFIC_TOLERANCE: Final = 0.05
PROBE_CHARS: Final = 200
PROBE_MIN_TOKENS: Final = 8  # every tokenizer makes more of the probe's new text

Arrival = Literal["closed", "constant", "poisson", "burst", "trace"]
EndReason = Literal["finished", "interrupted", "deadline", "gave-up"]
Say = Callable[[str], None]


@dataclasses.dataclass(frozen=True, slots=True)
class LoadSettings:
    """The parameters of the load, in seconds, requests per second and tokens.

    ``max_tokens`` ``None`` means the dataset's value, or 128. ``concurrency`` is the fixed number of concurrent
    sessions for ``arrival`` "closed", otherwise an upper limit (``None``: none). ``speed`` applies to "trace".
    """

    model: str
    concurrency: int | None = 1
    arrival: Arrival = "closed"
    rate: float = 0.0
    burst_size: int = 1
    speed: float = 1.0
    seed: int = 0
    max_tokens: int | None = None
    ignore_eos: bool = True
    api: Api = "chat"
    warm_up: int = 1
    request_seconds: float = 600.0
    deadline_seconds: float | None = None


@dataclasses.dataclass(slots=True)
class RunProgress:
    """Counters for the progress display."""

    total: int
    done: int = 0
    failed: int = 0
    running: int = 0
    tokens: int = 0


class LoadRun:
    """One benchmark run. Call ``await run.execute(stop)`` once.

    Args:
        client: the server.
        settings: the load parameters.
        sessions: the sessions to send, in order.
        files: writes the results.
        counters: the engine's metrics, where there are any.
        evictions: counts the pool's evictions, where a daemon can be asked.
        about: facts about the run that only the caller knows, for the result (dataset, salt, label).
    """

    def __init__(
        self,
        client: OpenAiClient,
        settings: LoadSettings,
        sessions: Sequence[LoadSession],
        files: RunFiles,
        *,
        counters: EngineCounters | None = None,
        evictions: EvictionCounter | None = None,
        about: dict[str, Any] | None = None,
        say: Say = lambda _: None,
    ) -> None:
        self._client = client
        self._settings = settings
        self._sessions = sessions
        self._files = files
        self._counters = counters
        self._evictions = evictions
        self._cached_means_hit = True
        self._about = about or {}
        self._say = say
        self._dialect = Dialect(api=settings.api)
        self._records: list[RequestRecord] = []
        self._gaps: array.array[float] = array.array("f")
        self._samples: list[tuple[float, TierCounts]] = []
        self._initial_counts: TierCounts | None = None
        self._lags: array.array[float] = array.array("f")
        self._notes: list[str] = list(self._about.get("notes", ()))
        self._numbers = itertools.count(1)
        self._not_sent = 0
        self._cut_off = 0
        self._failed_in_a_row = 0
        # These three are ``time.perf_counter`` values. The ``started`` that the methods pass on is Unix time.
        self._started = 0.0
        self._first_start: float | None = None
        self._last_end = 0.0
        self.live = RunProgress(len(sessions))

    async def execute(self, stop: asyncio.Event) -> dict[str, Any]:
        """Runs the load, then writes and returns the result. Setting ``stop`` gives a partial result.

        Before the measurement begins, ``stop`` raises ``KeyboardInterrupt``, and any failure removes the run's files.

        Raises:
            WorkloadError: nothing could be measured: the server does not answer, or nothing can be written.
        """
        started = time.time()
        self._files.begin(self._build_result(started, "running"))
        try:
            if not await _run_until_stopped(stop, self._prepare()):
                raise KeyboardInterrupt
        except BaseException:
            self._files.discard()  # nothing was measured
            raise
        try:
            return await self._run_measurement(started, stop)
        except BaseException as error:
            result = self._build_result(started, "failed")
            if isinstance(error, WorkloadError):
                result["error"] = error.as_dict()
            self._files.end(result)
            raise

    async def _run_measurement(self, started: float, stop: asyncio.Event) -> dict[str, Any]:
        """Sends the load while sampling lag and hit counters, then writes and returns the result.

        ``started`` is the Unix time for the result. If the final counters cannot be read, a note replaces the hit
        rates.
        """
        self._say("")
        gc.collect()
        gc.freeze()  # keeps collections during the measurement short
        self._started = time.perf_counter()
        before = self._initial_counts
        if before is not None:
            self._samples.append((0.0, before))
        watchers = BackgroundTasks()
        watchers.start("measuring the load generator's lag", self._measure_lag())
        watchers.start("sampling the hit counters", self._sample_counters_periodically())
        watchers.start("flushing the measured requests", self._flush_files_periodically())
        try:
            ended = await self._send_load(stop)
        finally:
            await watchers.close()
            gc.unfreeze()
        result = self._build_result(started, ended)
        if self._counters is not None and before is not None:
            try:
                after = await self._counters.read_settled()
            except WorkloadError as error:
                result["notes"].append(error.message)
            else:
                self._samples.append((time.perf_counter() - self._started, after))
                result["tiers"] = {"source": self._counters.source, **tier_hit_rates(before, after)}
                result["timeline"] = hit_timeline(self._samples)
                result["notes"] += _other_traffic_notes(result)
        result["notes"] += _answered_hits_notes(result, cached_means_hit=self._cached_means_hit)
        if self._evictions is not None:
            result["evicted_keys"] = await self._evictions.count_since_start(stop)
            if result["evicted_keys"]:
                result["notes"].append(describe_run_evictions(result["evicted_keys"]))
        self._files.end(result)
        return result

    async def _prepare(self) -> None:
        """Checks or picks the model, detects the server's dialect, warms up, and reads the initial hit counters.

        Raises ``WorkloadError`` if the named model is not served, or none is named and the server does not list exactly
        one.
        """
        self._say("asking the server what it serves")
        served = await self._client.list_models()
        if not self._settings.model and served is not None and len(served) == 1:
            self._settings = dataclasses.replace(self._settings, model=served[0])
        settings = self._settings
        if not settings.model:
            raise WorkloadError(
                "which model?",
                why=f"the server serves: {', '.join(served)}"
                if served
                else "the server has no list of models",
                hint="name it with --model",
                code="load.model",
            )
        if served is not None and settings.model not in served:
            raise WorkloadError(
                f"the server does not serve a model named {settings.model!r}",
                why=f"it serves: {', '.join(served) or 'none'}",
                hint="--model takes the name that the server lists, not the path of its weights",
                code="load.model",
            )
        seed = secrets.token_hex(8)
        self._dialect, notes, probe = await self._client.negotiate(
            settings.model,
            warm_up_text(seed, PROBE_CHARS),
            api=settings.api,
            ignore_eos=settings.ignore_eos,
            timeout_seconds=settings.request_seconds,
        )
        self._notes += notes
        self._cached_means_hit = not _is_reported_as_cached(probe)
        ranks = await self._counters.read_ranks() if self._counters else ()
        if ranks:
            self._notes.append(
                f"the engine has {len(ranks)} data-parallel ranks with an L1 each: a repeated prompt misses L1 unless"
                " it is sent to the same rank"
            )
        if settings.warm_up:
            await self._warm_up(seed, ranks)
        if self._evictions is not None:
            await self._evictions.start()
        if self._counters is not None:
            # Read last, so that the requests above do not count in the hit rates.
            self._initial_counts = await self._counters.read_settled()

    async def _warm_up(self, seed: str, ranks: Sequence[RankAddress]) -> None:
        """Sends unmeasured filler prompts as long as the dataset's first prompts, and at least one to each rank.

        Failures only add a note.
        """
        settings = self._settings
        count = max(settings.warm_up, len(ranks))
        lengths = [len("".join(s.questions()[:1])) for s in self._sessions[: settings.warm_up]]
        self._say(f"warming up with {count} other prompts")
        limit = asyncio.Semaphore(settings.concurrency or settings.warm_up)

        async def send_warm_up_prompt(number: int) -> TimedResponse:
            async with limit:
                text = warm_up_text(f"{seed}-{number}", lengths[number % len(lengths)])
                rank = ranks[number % len(ranks)] if ranks else None
                return await self._send_request([{"role": "user", "content": text}], WARM_UP_TOKENS, rank)

        answers = await asyncio.gather(*(send_warm_up_prompt(n) for n in range(count)))
        failed = [a.failure for a in answers if a.failure]
        if failed:
            self._notes.append(f"{len(failed)} of {len(answers)} warm-up requests failed: {failed[0].text}")

    async def _send_request(
        self, messages: list[dict[str, str]], max_tokens: int, rank: RankAddress | None = None
    ) -> TimedResponse:
        settings = self._settings
        return await self._client.send_request(
            self._dialect,
            settings.model,
            messages,
            max_tokens=max_tokens,
            timeout_seconds=settings.request_seconds,
            rank=rank,
        )

    async def _send_load(self, stop: asyncio.Event) -> EndReason:
        """Sends the sessions until they finish, fail too often, time out or ``stop`` is set, and returns which."""
        work = self._run_closed_loop() if self._settings.arrival == "closed" else self._run_open_loop()
        if await _run_until_stopped(stop, work, self._settings.deadline_seconds):
            return "gave-up" if self._has_given_up else "finished"
        return "interrupted" if stop.is_set() else "deadline"

    async def _run_closed_loop(self) -> None:
        """Runs all sessions, ``concurrency`` at a time, unless the run gives up after repeated failures."""
        waiting = iter(self._sessions)

        async def run_waiting_sessions() -> None:
            for session in waiting:  # shared: each session goes to one worker
                if self._has_given_up:
                    return
                await self._run_session(session, 0.0)

        count = min(self._settings.concurrency or 1, len(self._sessions))
        async with asyncio.TaskGroup() as workers:
            for _ in range(count):
                workers.create_task(run_waiting_sessions())

    async def _run_open_loop(self) -> None:
        """Starts the sessions on schedule, up to ``concurrency`` at a time, and waits until all have ended.

        Starts no more once the run has given up after repeated failures.
        """
        limit = asyncio.Semaphore(self._settings.concurrency) if self._settings.concurrency else None

        async def run_session(session: LoadSession, planned: float) -> None:
            """Runs the session with its lag behind ``planned``, then releases the concurrency slot."""
            try:
                await self._run_session(session, max(0.0, time.perf_counter() - self._started - planned))
            finally:
                if limit is not None:
                    limit.release()

        async with asyncio.TaskGroup() as running:
            for session, planned in zip(self._sessions, self._start_times(), strict=False):
                wait = planned - (time.perf_counter() - self._started)
                if wait > 0:
                    await asyncio.sleep(wait)
                if limit is not None:
                    await limit.acquire()  # run_session releases it; the wait counts as that session's lag
                if self._has_given_up:
                    break
                running.create_task(run_session(session, planned))

    def _start_times(self) -> Iterator[float]:
        settings = self._settings
        if settings.arrival == "trace":
            return arrivals.replay((s.timestamp_seconds for s in self._sessions), settings.speed)
        if settings.arrival == "burst":
            return arrivals.burst(settings.rate, settings.burst_size)
        if settings.arrival == "poisson":
            return arrivals.poisson(settings.rate, settings.seed)
        return arrivals.constant(settings.rate)

    @property
    def _has_given_up(self) -> bool:
        """Whether so many consecutive requests failed that the server is presumed dead."""
        return self._failed_in_a_row >= max(20, 2 * (self._settings.concurrency or 1))

    async def _run_session(self, session: LoadSession, lag: float) -> None:
        """Sends a session's questions in turn with the chat history, and records each. Stops at the first failure.

        Waits out the delays between turns only for the arrival "trace". ``lag`` is only recorded, for the first turn.
        """
        settings = self._settings
        messages: list[dict[str, str]] = []
        if session.system:
            messages.append({"role": "system", "content": session.system})
        questions = session.questions()
        self.live.running += 1
        try:
            for turn, question in enumerate(questions, 1):
                options = session.turn_options(turn - 1)
                tokens = (
                    settings.max_tokens or options.output_tokens or session.output_tokens or DEFAULT_TOKENS
                )
                if options.delay_seconds and turn > 1 and settings.arrival == "trace":
                    await asyncio.sleep(options.delay_seconds / settings.speed)
                if options.whole_prompt:
                    messages = messages[:1] if session.system else []
                messages.append({"role": "user", "content": question})
                answer = await self._send_request(messages, tokens)
                self._record_response(session, turn, messages, answer, lag if turn == 1 else 0.0)
                if answer.failure is not None:
                    self._not_sent += len(questions) - turn
                    break
                messages.append({"role": "assistant", "content": answer.text})
        except asyncio.CancelledError:
            self._cut_off += 1
            raise
        finally:
            self.live.running -= 1
        self.live.done += 1

    def _record_response(
        self,
        session: LoadSession,
        turn: int,
        messages: list[dict[str, str]],
        answer: TimedResponse,
        lag: float,
    ) -> None:
        """Stores a request's measurements, appends them to requests.jsonl, and updates the run's counters."""
        now = time.perf_counter()
        counted = answer.usage_count("completion_tokens")
        tokens = counted or answer.chunks
        failure = answer.failure
        record = RequestRecord(
            number=next(self._numbers),
            conversation=session.id,
            turn=turn,
            started_seconds=round(answer.started - self._started, 6),
            lag_seconds=round(lag, 6),
            ttft_seconds=answer.first_seconds,
            e2e_seconds=answer.last_seconds if failure is None else now - answer.started,
            tpot_seconds=time_per_output_token(answer.first_seconds, answer.last_seconds, tokens),
            prompt_tokens=answer.usage_count("prompt_tokens"),
            output_tokens=tokens,
            tokens_from="usage" if counted else "events",
            cached_tokens=answer.cached_tokens,
            prompt_chars=sum(len(m["content"]) for m in messages),
            error=failure.kind if failure else "",
            error_text=failure.text if failure else "",
        )
        self._records.append(record)
        self._files.add(record)
        self._first_start = min(answer.started, self._first_start or answer.started)
        self._last_end = max(self._last_end, now)
        if failure is None:
            self._failed_in_a_row = 0
            self._gaps.extend(answer.gaps)
            self.live.tokens += tokens
        else:
            self._failed_in_a_row += 1
            self.live.failed += 1

    # -- background tasks

    async def _measure_lag(self) -> None:
        """Samples the event loop's lag until cancelled. Lag inflates the measured latencies."""
        while True:
            due = time.perf_counter() + TICK_SECONDS
            await asyncio.sleep(TICK_SECONDS)
            self._lags.append(max(0.0, time.perf_counter() - due))

    async def _sample_counters_periodically(self) -> None:
        """Samples the hit counters until cancelled, skipping failed scrapes. Returns at once without counters."""
        while self._counters is not None:
            await asyncio.sleep(SAMPLE_SECONDS)
            # A busy engine may answer too late. That costs only a point of the timeline.
            with (
                survive_errors("sampling the hit counters"),
                suppress_and_log("a scrape of the engine", WorkloadError),
            ):
                elapsed_seconds = time.perf_counter() - self._started
                counts = await self._counters.read()
                self._samples.append((elapsed_seconds, counts))

    async def _flush_files_periodically(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            with survive_errors("flushing the measured requests"):
                self._files.flush()

    # -- the result

    def _build_result(self, started: float, ended: str) -> dict[str, Any]:
        """Returns the content of result.json for the requests so far, without hit rates and timeline."""
        seconds = self._last_end - self._first_start if self._first_start is not None else 0.0
        summary = summarize(
            self._records, self._gaps, seconds=seconds, cached_means_hit=self._cached_means_hit
        )
        lag = distribution(self._lags)
        notes = list(self._notes)
        if lag is not None and lag["p99"] > LATE_SECONDS:
            notes.append(
                f"the load generator itself was late (p99 {lag['p99'] * 1000:.0f} ms): times may be too long by that;"
                " give it a core of its own, or less load"
            )
        if ended == "gave-up":
            notes.append(f"gave up after {self._failed_in_a_row} failures in a row")
        if summary["output_tokens_from"] == "events":
            notes.append("the server gives no usage: output tokens are the events with text")
        return {
            "kind": RESULT_KIND,
            "version": kvtierd.__version__,
            "complete": ended == "finished",
            "ended": ended,
            "started_unix_seconds": started,
            **self._about,  # before "notes", which replaces its notes with the complete list
            "server": {"url": self._client.origin.url, **dataclasses.asdict(self._dialect)},
            "settings": dataclasses.asdict(self._settings),
            "sessions": {"planned": self.live.total, "done": self.live.done, "cut_off": self._cut_off},
            "requests_not_sent": self._not_sent,
            "summary": summary,
            "tiers": None,
            "evicted_keys": None,
            "timeline": [],
            "generator_lag_seconds": lag,
            "notes": notes,
        }


async def _run_until_stopped(
    stop: asyncio.Event, work: Coroutine[Any, Any, None], seconds: float | None = None
) -> bool:
    """Awaits ``work``, and returns whether it finished. Cancels it if ``stop`` is set or ``seconds`` pass first."""
    task = asyncio.create_task(work)
    stopped = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait({task, stopped}, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        return task.done()
    finally:
        task.cancel()
        stopped.cancel()
        await asyncio.gather(task, stopped, return_exceptions=True)


def _is_reported_as_cached(probe: TimedResponse) -> bool:
    """Returns whether the answer to a new prompt reports nearly all of it as cached, as a decode engine's does."""
    prompt_tokens = probe.usage_count("prompt_tokens")
    if prompt_tokens is None or not probe.cached_tokens:
        return False
    return prompt_tokens - probe.cached_tokens < PROBE_MIN_TOKENS


def _answered_hits_notes(result: dict[str, Any], *, cached_means_hit: bool) -> list[str]:
    """Returns a note if a run without hit counters has no exact hit rate from the answers either."""
    summary = result["summary"]
    has_counted_rate = (result["tiers"] or {}).get("hit_rate") is not None
    if has_counted_rate or not summary["succeeded"]:
        return []
    if not cached_means_hit:
        why = "the server reports even a new prompt as cached, as after a handover"
        return [f"the hit rate is unknown: {why}; give --engine-kind and the prefill engine's --metrics-url"]
    options = "vLLM needs --enable-prompt-tokens-details, SGLang --enable-cache-report"
    if summary["hit_rate"] is None:
        return [
            f"the hit rate is unknown: the answers report no cached tokens. Either nothing hit, or {options}"
        ]
    if summary["hit_rate_is_lower_bound"]:
        return [
            f"some answers report no cached tokens. The hit rate is exact if those were misses; otherwise {options}"
        ]
    return []


def _other_traffic_notes(result: dict[str, Any]) -> list[str]:
    """Returns a note if the engine counted clearly more prompt tokens than a complete, error-free run sent."""
    looked_up = result["tiers"]["looked_up_tokens"]
    sent = result["summary"]["prompt_tokens"]
    if looked_up is None or not sent or result["summary"]["failed"] or not result["complete"]:
        return []
    if looked_up > sent * (1 + OTHER_TRAFFIC_TOLERANCE):
        counts = f"the engine looked up {looked_up} prompt tokens and this run sent {sent}"
        return [f"{counts}: somebody else used it as well, and the hit rates are of both"]
    return []
