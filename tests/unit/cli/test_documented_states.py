"""docs/recovery.md explains the states that ``kvtierctl status`` prints, and no others."""

import re
from pathlib import Path
from typing import get_args

from kvtierd.cli.console import Console
from kvtierd.cli.status_text import render
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.report import mark_pool_unknown, tier_messages
from kvtierd.observe.snapshot import Snapshot
from kvtierd.pool.state_machine import PoolView, State
from kvtierd.units.unit_state import UnitState

PAGE = (Path(__file__).parents[3] / "docs/recovery.md").read_text()


def table_rows(heading):
    """The cells of the table under this heading, without backticks."""
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n#")[0]
    return [row.replace("`", "").split(" | ") for row in re.findall(r"(?m)^\| (`.*) \|$", section)]


def printed_state(reply, row_name):
    """What the status shows in this row under STATE."""
    console = Console()
    with console.capture() as captured:
        console.print(render(reply))
    table = next(part for part in captured.get().split("\n\n") if f"\n{row_name} " in part)
    header, *rows = table.splitlines()
    row = next(row for row in rows if row.startswith(f"{row_name} "))
    return row[header.index("STATE") :].split("  ")[0]


def test_the_states_of_a_unit():
    units = [pb.Unit(id="kvtier-meta-main", state=state) for state in UnitState]
    units.append(pb.Unit(id="kvtier-meta-main", state=UnitState.STOPPED, suspended=True))
    printed = {printed_state(pb.StatusReply(units=[unit]), "meta-main") for unit in units}
    documented = {state for states, _ in table_rows("The states of a unit") for state in states.split(", ")}
    assert documented == printed


def test_the_states_of_the_pool_and_their_names_in_the_metric():
    printed = set()
    for state in get_args(State):
        tiers = tier_messages(Snapshot(0.0, "a"), PoolView(state), fresh_seconds=10)
        printed.add((printed_state(pb.StatusReply(tiers=tiers), "L3"), state))
        mark_pool_unknown(tiers, "the master is silent")
        printed.add((printed_state(pb.StatusReply(tiers=tiers), "L3"), state))
    documented = {(shown, in_metric) for shown, _, in_metric in table_rows("The states of the pool")}
    assert documented == printed
