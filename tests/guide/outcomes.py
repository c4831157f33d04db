"""What each event cost the clients, and the table of that."""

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
    return ["{:24}{:17}{:9}{:>7}{:>10}{:>11}{!s:>15}{:>7}{:>8}{:>13}".format(*row) for row in rows]
