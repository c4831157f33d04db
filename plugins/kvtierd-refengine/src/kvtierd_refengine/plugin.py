"""The plugin: how kvtierd launches and reads this engine. The example for writers of engine plugins.

A plugin consists of an entry point in the group ``kvtierd.plugins`` that names a module, a hook that returns drivers,
and a driver that turns a context into a launch and a scrape into an observation. Drivers use no I/O and no clock.
"""

import difflib
import json
import re
from collections.abc import Iterable, Sequence
from typing import Final

from kvtierd.plugin_api import (
    API_VERSION,
    ENGINE_BASE_ENV,
    IDENTITY_MARK,
    EngineContext,
    EngineDriver,
    EngineLaunch,
    EngineObservation,
    HttpCall,
    HttpProbe,
    KvInputs,
    ProfileSource,
    Readiness,
    Remarks,
    RestartPolicy,
    StopPolicy,
    Tier,
    TierTokens,
    hookimpl,
    read_buckets,
    read_samples,
)
from kvtierd_refengine import NOTICE
from kvtierd_refengine.options import DEFAULT_MAX_NUM_SEQS, FATAL_PREFIX, OPTIONS

# L3 may take its whole init deadline (10 s by default) before the engine serves without it.
_READY_DEADLINE_SECONDS: Final = 60.0
# After the drain: aborting what still runs, and closing the MemCache client (5 s at most).
_EXIT_SECONDS: Final = 10.0
_OPTIONS_BY_NAME: Final = {option.name: option for option in OPTIONS}
_LIBRARY_PATH: Final = "LD_LIBRARY_PATH"
_FAILED_LOADS: Final = "refengine:l3_failed_loads_total"
_FAILED_REQUESTS: Final = "refengine:failed_requests_total"
_RESPONSES: Final = "refengine:responses_total"
_SAVED: Final = "refengine:l3_saved_blocks_total"
_GENERATED: Final = "vllm:generation_tokens_total"
_TTFT: Final = "vllm:time_to_first_token_seconds_bucket"
_TTFT_COUNT: Final = "vllm:time_to_first_token_seconds_count"
_TTFT_SUM: Final = "vllm:time_to_first_token_seconds_sum"
_SOURCES: Final = "vllm:prompt_tokens_by_source_total"  # counted with the first token


class RefengineDriver:
    """Drives ``python -m kvtierd_refengine.server``."""

    name = "refengine"
    api_version = API_VERSION
    default_port = 8100
    package: str | None = "kvtierd-refengine"
    versions = ""
    joins_in_background = True
    pool_options = ("--l3", "--l3-switch")

    def profile(self, version: str | None) -> ProfileSource:
        """Returns how to start the engine's program, which kvtierd can ask for its options since it uses argparse."""
        return ProfileSource(start=("-m", "kvtierd_refengine.server"))

    def launch(self, context: EngineContext) -> EngineLaunch:
        """Returns the engine's command, environment and policies. Unknown and wrong ``args`` become refusals."""
        remarks = Remarks()
        argv = _render_args(context, remarks)
        uses_l3 = _uses_l3(argv)
        env = dict(ENGINE_BASE_ENV)
        if uses_l3:
            env |= context.memcache_env | {"MMC_LOCAL_CONFIG_PATH": context.local_conf_path}
        env |= context.env
        if uses_l3 and _LIBRARY_PATH in context.env and _LIBRARY_PATH in context.memcache_env:
            # The operator's own libraries must not hide MemCache's.
            env[_LIBRARY_PATH] = f"{context.memcache_env[_LIBRARY_PATH]}:{context.env[_LIBRARY_PATH]}"
        remarks.note("engine.reference", NOTICE)
        if context.devices:
            text = "the reference engine computes on the CPU and leaves its devices alone"
            remarks.note("engine.devices-unused", text)
        # Without a directory the weights come from the seed, which the engine's own keys have, like all its options.
        weights = (context.model,) if context.model.startswith("/") else ()
        return EngineLaunch(
            argv=(
                context.python,
                "-m",
                "kvtierd_refengine.server",
                "--host",
                context.host,
                "--port",
                str(context.port),
                "--served-model-name",
                context.model or self.name,
                *(("--model", context.model, "--weights-id", IDENTITY_MARK) if weights else ()),
                *argv,
                *(("--l3-switch", "on") if uses_l3 and context.l3_switch else ()),
            ),
            env=env,
            clients=1 if uses_l3 else 0,
            follows_conf=True,
            max_running_requests=_count_seats(argv),
            reports_cached_tokens=True,
            on_failed_load="recomputes",
            kv_inputs=KvInputs(weights=weights),
            readiness=Readiness(
                probes=(HttpProbe(url=f"{context.url}/health", body_contains='"status": "ok"'),),
                deadline_seconds=_READY_DEADLINE_SECONDS,
            ),
            restart=RestartPolicy(fatal_patterns=(FATAL_PREFIX,)),
            stop=StopPolicy(timeout_seconds=max(_drain_seconds(argv), _drain_seconds(())) + _EXIT_SECONDS),
            notes=tuple(remarks.notes),
            refusals=tuple(remarks.refusals),
        )

    def metrics_url(self, context: EngineContext) -> str | None:
        """Returns the URL of the engine's /metrics."""
        return f"{context.url}/metrics"

    def observe(self, metrics_text: str) -> EngineObservation:
        """Parses a scrape with vLLM's metric names, summed over labels. What is missing stays None.

        Raises:
            ValueError: The text is not in Prometheus' format, or has no vLLM metric at all.
        """
        sums, capacity_tokens, block_tokens = _parse_metrics(metrics_text)
        if not any(name.startswith("vllm:") for name in sums):
            raise ValueError("no vllm: metrics in the answer: is this the engine's /metrics?")
        saved = _get_count(sums, _SAVED)
        l3_queried = _get_count(sums, "vllm:external_prefix_cache_queries_total")
        by_source = read_samples(metrics_text, (_SOURCES,)).get(_SOURCES, ())
        sources = {sample.labels.get("source"): int(sample.value) for sample in by_source}
        by_status = read_samples(metrics_text, (_RESPONSES,)).get(_RESPONSES, ())
        return EngineObservation(
            l1_query_tokens=_get_count(sums, "vllm:prefix_cache_queries_total"),
            l1_hit_tokens=_get_count(sums, "vllm:prefix_cache_hits_total"),
            l3_query_tokens=l3_queried,
            l3_hit_tokens=_get_count(sums, "vllm:external_prefix_cache_hits_total"),
            l3_written_tokens=saved * block_tokens if saved is not None and block_tokens else None,
            l1_capacity_tokens=capacity_tokens,
            l1_used_ratio=sums.get("vllm:kv_cache_usage_perc"),
            running=_get_count(sums, "vllm:num_requests_running"),
            waiting=_get_count(sums, "vllm:num_requests_waiting"),
            failed_loads=_get_count(sums, _FAILED_LOADS),
            ttft_buckets=read_buckets(read_samples(metrics_text, (_TTFT,)), _TTFT),
            failed_requests=_get_count(sums, _FAILED_REQUESTS),
            responses={s.labels.get("status", ""): int(s.value) for s in by_status} or None,
            progress=_get_count(sums, _GENERATED),
            ttft_count=_get_count(sums, _TTFT_COUNT),
            ttft_sum_seconds=sums.get(_TTFT_SUM),
            prefill_computed_tokens=sources.get("local_compute"),
            prefill_local_tokens=sources.get("local_cache_hit"),
            prefill_l3_tokens=sources.get("external_kv_transfer"),
        )

    ignored_metrics = ("process_", "python_")
    start_markers = ()  # it logs no cache sizes

    def read_line(self, line: str) -> EngineObservation | None:
        """Parses the vLLM-style hit-rate line and fatal error messages."""
        if FATAL_PREFIX in line:
            return EngineObservation(fatal=line[line.index(FATAL_PREFIX) :].strip())
        if "Prefix cache hit rate:" not in line:
            return None
        rates = dict(_RATES.findall(line))
        return EngineObservation(
            l1_window_rate=_percent_to_ratio(rates.get("Prefix cache hit rate")),
            l3_window_rate=_percent_to_ratio(rates.get("External prefix cache hit rate")),
        )

    def served_names(self, model: str, _args: object) -> tuple[str, ...]:
        """Returns the model's only name in requests: ``model``, or else the driver's name."""
        return (model or self.name,)

    def generation(self, context: EngineContext) -> HttpCall:
        """Returns a request that generates one token after a short prompt."""
        body = {"model": context.model or "refengine", "prompt": "kvtierd", "max_tokens": 1, "temperature": 0}
        return HttpCall(path="/v1/completions", body=body)

    def generated(self, body: bytes) -> str:
        """Returns the completion's text. Raises ``ValueError`` if the body has none."""
        try:
            text = json.loads(body)["choices"][0]["text"]
        except (ValueError, LookupError, TypeError) as error:
            raise ValueError(f"not a completion: {body[:80]!r}") from error
        if not isinstance(text, str) or not text:
            raise ValueError("the completion has no text")
        return text

    def tokens(self, body: bytes) -> TierTokens:
        """Returns how many prompt tokens each tier served, from ``usage.kvtier``.

        Raises ``ValueError`` for a bad body.
        """
        answer = json.loads(body)
        problem = f"not a completion with its usage: {body[:80]!r}"
        if not isinstance(answer, dict):
            raise ValueError(problem)
        usage = answer.get("usage") or {}
        if not isinstance(usage, dict):
            raise ValueError(problem)
        by_tier = usage.get("kvtier") or {}
        if not isinstance(by_tier, dict):
            raise ValueError(problem)
        return TierTokens(
            prompt=usage.get("prompt_tokens"),
            l1=by_tier.get("l1_tokens"),
            l3=by_tier.get("l3_tokens"),
            computed=by_tier.get("computed_tokens"),
        )

    def flush(self, context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
        """Returns the request that empties L1. Raises ``ValueError`` for another tier.

        MemCache cannot list one model's keys, and there is no L2.
        """
        others = sorted(tiers - {"L1"})
        if others:
            raise ValueError(
                f"the reference engine cannot flush {', '.join(others)}; kvtierctl purge empties the pool"
            )
        return (HttpCall(path="/reset_prefix_cache"),) if tiers else ()

    def l3_switch(self, context: EngineContext, *, on: bool) -> tuple[HttpCall, ...]:
        """Returns the request that attaches or detaches L3. Raises ``ValueError`` without L3 or ``l3_switch``.

        The request works under load: running requests recompute their prompts.
        """
        if not _uses_l3(_render_args(context, Remarks())):
            raise ValueError("it has no L3")
        if not context.l3_switch:
            raise ValueError("it was not asked for: l3_switch = true in [[engine]], at the next start")
        return (HttpCall(method="PUT" if on else "DELETE", path="/l3"),)


@hookimpl
def kvtierd_engine_drivers() -> Sequence[EngineDriver]:
    """Returns the driver ``refengine``."""
    return [RefengineDriver()]


def _render_args(context: EngineContext, remarks: Remarks) -> list[str]:
    """Returns the command-line words for ``args``, with L3 on where there is a pool and the operator has not chosen.

    Unknown, repeated, managed and invalid entries are refused and left out. A boolean becomes "on" or "off". Dashes and
    underscores are alike.
    """
    args = dict(context.args)
    if context.local_conf_path:
        args.setdefault("l3", "on")
    argv: list[str] = []
    spellings: dict[str, str] = {}
    for written, value in args.items():
        name = written.replace("_", "-")
        option = _OPTIONS_BY_NAME.get(name)
        if option is None:
            remarks.refuse(
                "engine.arg-unknown", f"refengine has no argument {written!r}", _suggest_option(name)
            )
        elif name in spellings:
            remarks.refuse(
                "engine.arg-twice", f"args name {written!r} and {spellings[name]!r}", "keep one of them"
            )
        elif option.managed:
            hint = "set host, port, model or l3_switch of the engine instead"
            remarks.refuse("engine.arg-ours", f"args may not set {written!r}: kvtierd does", hint)
        else:
            try:
                option.parse(value)
            except ValueError as error:
                hint = f"correct it, or leave it out for the default {option.default}"
                remarks.refuse("engine.arg-value", f"args.{written}: {error}", hint)
            else:
                text = str(value)
                if isinstance(value, bool):
                    text = "on" if value else "off"
                argv += [f"--{name}", text]
        spellings[name] = written
    return argv


def _suggest_option(unknown_name: str) -> str:
    names = [option.name for option in OPTIONS if not option.managed]
    nearest = difflib.get_close_matches(unknown_name, names, n=1, cutoff=0.5)
    return f"did you mean {nearest[0]!r}?" if nearest else f"known: {', '.join(names)}"


def _drain_seconds(argv: Sequence[str]) -> float:
    option = _OPTIONS_BY_NAME["drain"]
    return float(option.parse(argv[argv.index("--drain") + 1] if "--drain" in argv else option.default))


def _count_seats(argv: Sequence[str]) -> int:
    return int(argv[argv.index("--max-num-seqs") + 1]) if "--max-num-seqs" in argv else DEFAULT_MAX_NUM_SEQS


def _uses_l3(argv: Sequence[str]) -> bool:
    return "--l3" in argv and argv[argv.index("--l3") + 1] == "on"


_RATES = re.compile(r"(External prefix cache hit rate|Prefix cache hit rate): (\d+(?:\.\d+)?)%")


def _percent_to_ratio(percent: str | None) -> float | None:
    return None if percent is None else float(percent) / 100


_SUMMED_METRICS = frozenset(
    {
        _FAILED_LOADS,
        _FAILED_REQUESTS,
        _SAVED,
        _GENERATED,
        _TTFT_COUNT,
        _TTFT_SUM,
        "vllm:prefix_cache_queries_total",
        "vllm:prefix_cache_hits_total",
        "vllm:external_prefix_cache_queries_total",
        "vllm:external_prefix_cache_hits_total",
        "vllm:kv_cache_usage_perc",
        "vllm:num_requests_running",
        "vllm:num_requests_waiting",
        "vllm:cache_config_info",
    }
)


def _parse_metrics(text: str) -> tuple[dict[str, float], int | None, int | None]:
    """Returns the sum over labels of each of ``_SUMMED_METRICS``, and the cache's and a block's size in tokens.

    The sizes are from vLLM's info metric. Raises ``ValueError`` for a metric that is not finite.
    """
    samples = read_samples(text, _SUMMED_METRICS)
    # read_samples leaves out NaN and infinities, which this engine never exports.
    for name in _SUMMED_METRICS:
        if name not in samples and (f"\n{name} " in f"\n{text}" or f"\n{name}{{" in f"\n{text}"):
            raise ValueError(f"{name} is not a finite number")
    sums = {name: sum(sample.value for sample in series) for name, series in samples.items()}
    info = samples.get("vllm:cache_config_info", ())
    capacities = _parse_whole_numbers(sample.labels.get("kv_cache_size_tokens", "") for sample in info)
    blocks = _parse_whole_numbers(sample.labels.get("block_size", "") for sample in info)
    return sums, sum(capacities) if capacities else None, min(blocks, default=None)


def _parse_whole_numbers(texts: Iterable[str]) -> list[int]:
    """Returns the texts that are whole numbers as integers, and skips the others."""
    return [int(text) for text in texts if text.isascii() and text.isdigit()]


def _get_count(sums: dict[str, float], name: str) -> int | None:
    return int(sums[name]) if name in sums else None
