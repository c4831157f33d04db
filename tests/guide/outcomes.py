"""What each event cost the clients and what each scenario gained, and the tables of that."""

import dataclasses


@dataclasses.dataclass(frozen=True)
class Outcome:
    """``wrong`` counts the answers under load, and ``wrong_later`` those to the same documents in quiet."""

    event: str
    set_up: str
    memcache: str
    rounds: int
    requests: int
    pool_hits: int
    a_load_failed: bool
    wrong: int
    failed: int
    wrong_later: int


def table(outcomes):
    rows = [[field.name.replace("_", " ") for field in dataclasses.fields(Outcome)]]
    rows += [dataclasses.astuple(row) for row in sorted(outcomes, key=lambda row: row.event)]
    return ["{:24}{:19}{:9}{:>7}{:>10}{:>11}{!s:>15}{:>7}{:>8}{:>13}".format(*row) for row in rows]


@dataclasses.dataclass(frozen=True)
class ScenarioResult:
    """``hit_rate`` and ``pool_share`` are shares of all prompt tokens, and the times are means."""

    scenario: str
    requests: int
    hit_rate: float
    pool_share: float
    computed_ttft_seconds: float
    cached_ttft_seconds: float


def scenario_table(results):
    rows = [("scenario", "requests", "hits", "from the pool", "TTFT, no cache", "TTFT, cached", "change")]
    rows += [
        (
            result.scenario,
            result.requests,
            f"{result.hit_rate:.1%}",
            f"{result.pool_share:.1%}",
            f"{result.computed_ttft_seconds:.2f} s",
            f"{result.cached_ttft_seconds:.2f} s",
            f"{result.cached_ttft_seconds / result.computed_ttft_seconds - 1:+.0%}",
        )
        for result in results
    ]
    rows.append(("the guide's result, on NPUs", "", "about 50%", "", "", "", "-30%"))
    return ["{:28}{:>9}{:>11}{:>15}{:>16}{:>14}{:>8}".format(*row) for row in rows]
