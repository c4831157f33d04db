"""Counts the requests, tokens, waits and misses by team and model, as Prometheus text. Pure."""

import collections
from collections.abc import Mapping
from typing import Final

from kvtierd.gateway.relay.metric_names import OTHER_TEAMS, name_team_metric

MAX_ROWS: Final = 1000
_ESCAPES: Final = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})

_Row = tuple[str, str]


class TeamCounts:
    """Keeps each line's text, since the daemon asks every second, and no stream moves while the page is made."""

    def __init__(self) -> None:
        self._rows: dict[_Row, collections.defaultdict[str, float]] = {}
        self._changed: set[_Row] = set()
        self._lines: dict[str, dict[_Row, str]] = collections.defaultdict(dict)  # by count

    def add(self, team: str, model: str, counts: Mapping[str, float]) -> None:
        row = (team, model)
        if row not in self._rows:
            row = row if len(self._rows) < MAX_ROWS else (OTHER_TEAMS, model)
            self._rows.setdefault(row, collections.defaultdict(int))
        totals = self._rows[row]
        for name, count in counts.items():
            totals[name] += count
        self._changed.add(row)

    def render(self) -> bytes:
        for row in self._changed:
            team, model = (text.translate(_ESCAPES) for text in row)
            for name, total in self._rows[row].items():
                self._lines[name][row] = (
                    f'{name_team_metric(name)}{{team="{team}",model="{model}"}} {total}\n'
                )
        self._changed.clear()
        families = (
            f"# TYPE {name_team_metric(name)} counter\n{''.join(lines.values())}"
            for name, lines in self._lines.items()
        )
        return "".join(families).encode(errors="replace")
