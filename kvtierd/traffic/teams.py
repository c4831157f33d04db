"""Follows what each team gets at this node's gateway, and joins the figures of all gateways. Pure."""

import collections
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.gateway.relay.metric_names import MISS_REASONS, name_miss_count
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.traffic.counts import WINDOW_SECONDS, RecentCounts

MIN_LOST_HITS: Final = 20
LOST_HITS = ProblemKind(
    "gateway.hits-lost",
    "An engine does not find the prompts that it should have cached.",
    is_cluster_wide=True,
)
_MICRO: Final = 1_000_000  # the window holds whole numbers

_Key = tuple[str, str, str]
"""A team, a model, and the name of a count."""


class TeamTraffic:
    """The last minute of the teams at one gateway."""

    def __init__(self) -> None:
        self._recent = RecentCounts[_Key]()

    def add_increase(self, at_seconds: float, old: GatewayObservation, new: GatewayObservation) -> None:
        """A row with fewer requests than before is that of a new server."""
        increase: dict[_Key, int] = {}
        for row, counts in new.team_counts.items():
            before = old.team_counts.get(row, {})
            if before == counts:
                continue
            if before.get("requests", 0) > counts.get("requests", 0):
                before = {}
            for name, total in counts.items():
                increase[(*row, name)] = max(0, round(_MICRO * (total - before.get(name, 0))))
        self._recent.add(at_seconds, increase)

    def list_rows(self, now_seconds: float) -> list[Traffic.Team]:
        """Returns those with the most tokens first."""
        rows: dict[tuple[str, str], dict[str, float]] = collections.defaultdict(dict)
        for (team, model, name), count in self._recent.sum_since(now_seconds - WINDOW_SECONDS).items():
            rows[team, model][name] = count / _MICRO
        teams = [
            Traffic.Team(team=team, model=model, counts=counts) for (team, model), counts in rows.items()
        ]
        return sorted(teams, key=lambda row: -row.counts.get("prompt_tokens", 0))


def team_rows(gateways: Iterable[Traffic]) -> list[pb.TeamTraffic]:
    """Returns the table of the last minute at all gateways, with the most tokens first."""
    sums: dict[tuple[str, str], dict[str, float]] = collections.defaultdict(
        lambda: collections.defaultdict(float)
    )
    for row in (row for traffic in gateways for row in traffic.teams):
        for name, count in row.counts.items():
            sums[row.team, row.model][name] += count
    rows = [_make_row(team, model, counts) for (team, model), counts in sums.items() if counts["requests"]]
    return sorted(rows, key=lambda row: (-row.prompt_tokens, row.team, row.model))


def _make_row(team: str, model: str, counts: Mapping[str, float]) -> pb.TeamTraffic:
    misses = collections.Counter({reason: round(counts[name_miss_count(reason)]) for reason in MISS_REASONS})
    return pb.TeamTraffic(
        team=team,
        model=model,
        requests=round(counts["requests"]),
        prompt_tokens=round(counts["prompt_tokens"]),
        cached_tokens=round(counts["cached_tokens"]),
        generated_tokens=round(counts["generated_tokens"]),
        mean_wait_seconds=counts["wait_seconds"] / counts["requests"],
        mean_ttft_seconds=counts["ttft_seconds"] / counts["first_tokens"] if counts["first_tokens"] else None,
        misses=[
            pb.TeamTraffic.Misses(reason=reason, requests=count) for reason, count in (+misses).most_common()
        ],
    )


def describe_lost_hits(observation: GatewayObservation) -> Iterator[Problem]:
    """No sentence has a figure, so that the cluster's status shows each engine once."""
    for engine, count in sorted(observation.lost_hits.items()):
        if count >= MIN_LOST_HITS:
            node, _, name = engine.partition("/")
            yield LOST_HITS(
                f"engine {name} on {node} has none of the hits that the gateway expects",
                cause="prompts that it has had before are computed again",
                hint=f"run kvtierctl verify {name} on {node}; if that passes, the chat template changes the start of"
                " each prompt, or the model's kind has no hits within a dialogue",
                subject=engine,
            )
