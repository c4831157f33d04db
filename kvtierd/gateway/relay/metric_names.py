"""The names of the relay's metrics and labels. The daemon also reads those of an adopted gateway, so they stay."""

from typing import Final, Literal, get_args

RESPONSES: Final = "smg_http_responses_total"
RETRIES: Final = "smg_worker_retries_total"
IN_FLIGHT: Final = "smg_admission_inflight"
HEALTH: Final = "smg_worker_health"
DROPPED_LINES: Final = "kvtierd_gateway_dropped_log_lines_total"
CHOOSER: Final = "kvtierd_gateway_chooser"
LOST_HITS: Final = "kvtierd_gateway_lost_hits"

QUEUE_TIMEOUT: Final = "admission_queue_timeout"  # a value of the label ``error_code``
ID_LABEL: Final = "smg.ai/discovery-id"  # in its list of workers, this has kvtierd's id
OTHER_TEAMS: Final = "(other)"  # no key's line can have this name

Miss = Literal["new", "short", "elsewhere", "expired", "lost"]
MISS_REASONS: Final[tuple[Miss, ...]] = get_args(Miss)


def name_miss_count(reason: Miss) -> str:
    return f"{reason}_misses"


TEAM_COUNTS: Final = (
    "requests", "prompt_tokens", "cached_tokens", "generated_tokens", "wait_seconds", "first_tokens", "ttft_seconds",
    *map(name_miss_count, MISS_REASONS),
)  # fmt: skip


def name_team_metric(count: str) -> str:
    """Takes one of ``TEAM_COUNTS``."""
    return f"kvtierd_gateway_team_{count}_total"
