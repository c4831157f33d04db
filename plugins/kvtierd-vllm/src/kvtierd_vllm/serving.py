"""Driver code shared by all vLLM variants: HTTP API, metrics, log parsing, restart and stop policies."""

import json
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvtierd.plugin_api import (
    API_VERSION,
    EmbeddingApi,
    EngineContext,
    EngineObservation,
    HttpCall,
    HttpProbe,
    Readiness,
    Remarks,
    RestartPolicy,
    StartFacts,
    StopPolicy,
    Tier,
    TierTokens,
)
from kvtierd_vllm import lines, start_lines
from kvtierd_vllm.api_access import flush_calls
from kvtierd_vllm.arguments import read_count, with_canonical_names
from kvtierd_vllm.forms import VERSIONS
from kvtierd_vllm.hosts import place_part
from kvtierd_vllm.load_lines import read_failed_load
from kvtierd_vllm.metrics import read_metrics
from kvtierd_vllm.model_support import judge_model
from kvtierd_vllm.pool_guard import probes
from kvtierd_vllm.rank_servers import list_rank_ports, with_rank_servers
from kvtierd_vllm.records import before_client_text
from kvtierd_vllm.transfer import without_store

READY_SECONDS: Final = 1800.0  # hundreds of GB of weights, then graph capture
_QUIET_OPTION: Final = "disable-access-log-for-endpoints"
_SHUTDOWN_OPTION: Final = "shutdown-timeout"
_STOP_SECONDS: Final = 60  # from SIGTERM to SIGKILL, unless the operator has set shutdown-timeout
_EXIT_SECONDS: Final = 5  # for the API server, after the EngineCore has ended
_LAYERWISE: Final = re.compile(r'"use_layerwise":\s*true')

# Log messages of failures that a restart cannot fix. Transient ones are not listed: a port in use, too little card
# memory, an unreachable head.
FATAL_PATTERNS: Final = (
    "error: argument ",
    "error: unrecognized arguments",
    "Unsupported connector type: ",
    "validation error for ",  # of ModelConfig, VllmConfig, KVTransferConfig: a setting that does not fit
    "To serve at least one request with the model",  # max-model-len does not fit into the KV cache
    "The model's max seq len (",  # the same in older versions
    "must be divisible by tensor parallel size",
    "LocalEntryNotFoundError",
    "RepositoryNotFoundError",
    "Invalid repository ID or local directory specified",
    "is not a valid model identifier",
    "does not appear to have a file named config.json",
    "ModuleNotFoundError: No module named",
    "cannot open shared object file: No such file",  # without the reason it is ld.so, which skips a preload
)
FATAL_EXIT_CODES: Final = (2, 126, 127)  # argparse: wrong usage; the program cannot be run; it is not there
RESTART_POLICY: Final = RestartPolicy(
    first_seconds=1.0, longest_seconds=300.0, fatal_patterns=FATAL_PATTERNS, fatal_exit_codes=FATAL_EXIT_CODES
)


class VllmServer:
    """The part of :class:`kvtierd.plan.engine.EngineDriver` that is the same for every vLLM."""

    api_version = API_VERSION
    default_port = 8000
    versions = VERSIONS
    value_without_pool = staticmethod(without_store)
    pool_support = staticmethod(judge_model)

    @staticmethod
    def miss_memory_seconds(argv: Sequence[str]) -> float:
        """Returns how long the engine remembers a miss in the pool: 30 s if it may load layer-wise, else 0.

        The layer-wise scheduler of 0.30 does not ask for the block again within that time. Neither the block's save nor
        a flush makes it forget. An unknown command line may have the option.
        """
        return 30.0 if not argv or any(_LAYERWISE.search(word) for word in argv) else 0.0

    def metrics_url(self, context: EngineContext) -> str | None:
        """Returns the URL of /metrics; ``None`` on a headless part, which has no HTTP server."""
        context = with_rank_servers(context, Remarks())
        placement = place_part(context, with_canonical_names(context.args), Remarks())
        return None if placement.headless else f"{context.url}/metrics"

    def observe(self, metrics_text: str) -> EngineObservation:
        return read_metrics(metrics_text)

    ignored_metrics = ("process_", "python_")
    start_markers = start_lines.MARKERS
    pool_options = ("--kv-transfer-config",)
    multi_host_options = ("--data-parallel-address", "--node-rank")
    rank_header = "X-data-parallel-rank"
    logs_client_text = True
    log_prefix_variable = "VLLM_LOGGING_PREFIX"

    def read_start(self, line: str) -> StartFacts | None:
        return start_lines.read_start(line)

    def read_line(self, line: str) -> EngineObservation | None:
        """Parses one log line; ``None`` if it says nothing. ``failed_loads`` is this line's count, not a total.

        Memory of zero or less for the cache is a fatal sign: the card is occupied, or the share for vLLM too small.
        """
        if not lines.may_match(line):
            return None
        return parse_clean_line(lines.clean_line(line))

    def served_names(self, model: str, args: Mapping[str, Any]) -> tuple[str, ...]:
        """Returns the model's names in requests. Adapters are not among them."""
        names = with_canonical_names(args).get("served-model-name") or model
        return tuple(map(str, names)) if isinstance(names, list | tuple) else (str(names),)

    def generation(self, context: EngineContext) -> HttpCall:
        """Returns a request that generates one token after a short prompt. The caller adds the API key."""
        body = {
            "model": self.served_names(context.model, context.args)[0],
            "prompt": "kvtierd",
            "max_tokens": 1,
            "temperature": 0,
        }
        return HttpCall(path="/v1/completions", body=body)

    def embedding_api(self, model: str) -> EmbeddingApi:
        """Returns requests for the routes of a pooling model.

        /pooling is last, because older versions answer it for every token.
        """
        text = {"model": model, "input": "kvtierd"}
        pair = {"model": model, "query": "kvtierd", "documents": ["kvtierd"]}
        bodies = {"/v1/embeddings": text, "/rerank": pair, "/classify": text, "/pooling": text}
        calls = tuple(HttpCall(path=path, body=body) for path, body in bodies.items())
        return EmbeddingApi(calls=calls, result_fields=("data", "results"))

    def generated(self, body: bytes) -> str:
        """Returns the completion's text. It may be empty: a token need not be printable, but one must have been
        counted.

        Raises:
            ValueError: it is not a completion, or no token was generated.
        """
        answer = _parse_json_object(body)
        try:
            text = answer["choices"][0]["text"]
            count = (answer.get("usage") or {}).get("completion_tokens")
        except (LookupError, TypeError, AttributeError) as error:
            raise ValueError(f"not a completion: {body[:80]!r}") from error
        if not isinstance(text, str) or not (text or count):
            raise ValueError("the completion has no token")
        return text

    def tokens(self, body: bytes) -> TierTokens:
        """Returns how many prompt tokens each tier served, from the answer's ``usage.prompt_tokens_details``.

        vLLM fills that under ``--enable-prompt-tokens-details``. Its ``cached_tokens`` are those of L1 and L3
        together: which is which is unknown unless there are none, or the pool guard tells a probe. vLLM has no L2.

        Raises:
            ValueError: it is not JSON.
        """
        answer = _parse_json_object(body)
        usage = answer.get("usage")
        usage = usage if isinstance(usage, dict) else {}
        details = usage.get("prompt_tokens_details")
        prompt = _int_or_none(usage.get("prompt_tokens"))
        match answer.get("kv_transfer_params"):
            case {probes.TOKENS_FIELD: [int(l1), int(l3)]} if prompt is not None:
                return TierTokens(prompt=prompt, l1=l1, l3=l3, computed=prompt - l1 - l3)
        cached = _int_or_none(details.get("cached_tokens")) if isinstance(details, dict) else None
        split = 0 if cached == 0 else None
        computed = None if prompt is None or cached is None else prompt - cached
        return TierTokens(prompt=prompt, l1=split, l3=split, computed=computed)

    def flush(self, context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
        """Returns the request that empties L1. vllm-ascend's connector cannot empty the pool."""
        return flush_calls(context, tiers)

    def l3_switch(self, context: EngineContext, *, on: bool) -> tuple[HttpCall, ...]:
        """Unsupported: vLLM creates its KV connector at startup and has no request to remove it.

        Raises:
            ValueError: always.
        """
        raise ValueError("vLLM's KV connector is there from start to end; change the settings and restart it")

    def readiness(self, context: EngineContext) -> Readiness:
        """Returns a probe of /health, which answers 200 once the model is loaded and the engine's processes live.

        If each rank has a server, each gets one.
        """
        ports = list_rank_ports(context).values() or (context.port,)
        urls = (context.model_copy(update={"port": port}).url for port in ports)
        return Readiness(
            probes=tuple(HttpProbe(url=f"{url}/health") for url in urls),
            deadline_seconds=READY_SECONDS,
            interval_seconds=1.0,
            timeout_seconds=5.0,
        )


def parse_clean_line(text: str) -> EngineObservation | None:
    """Parses a log line without colour codes into an observation; ``None`` if the line says nothing.

    Figures and errors in a client's text are ignored. Cache memory of zero or less is reported as fatal.

    Substring checks guard the regular expressions, which would dominate the cost of a long log.
    """
    if failed := read_failed_load(text):
        return failed
    size = memory_bytes = record = fatal = None
    if "KV cache size: " in text or "Maximum concurrency for " in text or " blocks: " in text:
        size = lines.parse_kv_size(text)
    if "vailable " in text or "for KV " in text or "kv_cache_size=" in text:
        memory_bytes = lines.parse_kv_memory_bytes(text)
    if "cache hit rate" in text or "KV cache usage: " in text:
        record = lines.parse_stats(text)
    if "ERROR" in text or "Error: " in text:
        fatal = lines.fatal_message(text)
    if fatal is None and memory_bytes is not None and memory_bytes <= 0:
        fatal = (
            f"no memory for the KV cache ({memory_bytes} bytes):"
            " another process holds the card, or gpu-memory-utilization is too low"
        )
    if size is None and memory_bytes is None and record is None and fatal is None:
        return None
    # Looked for last, since most lines say nothing. The shorter text ends at its first label, so this recurs once.
    if (own_text := before_client_text(text)) != text:
        return parse_clean_line(own_text)
    return EngineObservation(
        kv_tokens=size.tokens if size else None,
        kv_tokens_by_concurrency=size.by_concurrency if size else None,
        kv_memory_bytes=memory_bytes,
        kv_blocks=size.blocks if size else None,
        l1_used_ratio=record.used_ratio if record else None,
        l1_window_rate=record.prefix_rate if record else None,
        l3_window_rate=record.external_rate if record else None,
        running=record.running if record else None,
        waiting=record.waiting if record else None,
        fatal=fatal,
    )


def ready_timeout_env(context: EngineContext) -> dict[str, str]:
    """Returns the variable that lets vLLM wait for its start as long as kvtierd does at most.

    By itself, vLLM gives up after 600 s.
    """
    readiness = Readiness(deadline_seconds=context.ready_within_seconds or READY_SECONDS)
    return {"VLLM_ENGINE_READY_TIMEOUT_S": str(math.ceil(readiness.longest_seconds))}


def quiet_access_log_argv(context: EngineContext) -> tuple[str, ...]:
    """Returns the option that keeps kvtierd's own polling out of the access log.

    Returns nothing if the engine lacks the option, or the operator has configured that log.
    """
    given = {_QUIET_OPTION, "disable-uvicorn-access-log"} & with_canonical_names(context.args).keys()
    if given or not _has_option(context, _QUIET_OPTION):
        return ()
    return (f"--{_QUIET_OPTION}", "/health,/metrics,/metrics/")


def plan_graceful_stop(context: EngineContext, remarks: Remarks) -> tuple[tuple[str, ...], StopPolicy]:
    """Returns the option that lets running requests finish after SIGTERM, and the stop policy that goes with it.

    The option is left out if the operator has written it, or the engine is not known to have it.

    The signal is for the API server alone: it passes it on to the EngineCore, and kills that after --shutdown-timeout.
    The API server itself may then wait for ever for the requests that were cut off, so SIGKILL follows soon.
    """
    args_by_name = with_canonical_names(context.args)
    if _SHUTDOWN_OPTION in args_by_name:
        seconds = read_count(args_by_name, _SHUTDOWN_OPTION, remarks, minimum=0)
        return (), StopPolicy(timeout_seconds=seconds + _EXIT_SECONDS)
    policy = StopPolicy(timeout_seconds=_STOP_SECONDS)
    if not _has_option(context, _SHUTDOWN_OPTION):
        return (), policy
    return (f"--{_SHUTDOWN_OPTION}", str(_STOP_SECONDS - _EXIT_SECONDS)), policy


def _has_option(context: EngineContext, name: str) -> bool:
    """Returns whether the engine's version is known to accept the option.

    A recorded profile counts only for its own version: an engine exits on an option that it does not know.
    """
    profile = context.profile
    profile_applies = (
        not profile.recorded or profile.version.split(".")[:2] == (context.version or "").split(".")[:2]
    )
    return profile_applies and bool(profile.has(name))


def program_beside(python: str, name: str) -> str:
    """Returns the path of a program beside the interpreter: ``/venv/bin/python`` -> ``/venv/bin/vllm``."""
    directory, slash, _ = python.rpartition("/")
    return f"{directory}{slash}{name}"


def _parse_json_object(body: bytes) -> Mapping[str, Any]:
    """Parses the body. Raises ``ValueError`` unless it is a JSON object."""
    answer = json.loads(body)  # JSONDecodeError and UnicodeDecodeError are ValueErrors
    if not isinstance(answer, dict):
        raise ValueError(f"not an object: {body[:80]!r}")
    return answer


def _int_or_none(value: object) -> int | None:
    """Returns the value if it is an integer and no boolean, else ``None``. Converts nothing."""
    return value if isinstance(value, int) and not isinstance(value, bool) else None
