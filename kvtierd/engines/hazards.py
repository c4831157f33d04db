"""Finds the engines that run with an option which can harm them. See ``Hazard``."""

from kvtierd.base.wording import unit_name
from kvtierd.node.state import Node


def describe_running_hazards(node: Node) -> list[str]:
    """Returns a note for each hazard in the command line of a running engine."""
    notes = []
    for planned in node.plan.units if node.plan else ():
        view = node.view(planned.id) if planned.hazards else None
        # The plan of an engine that waits for apply may be for another version than the one that runs.
        if view is None or view.pid is None or view.stale:
            continue
        running = node.supervisor.running_spec(planned)
        for hazard in planned.hazards:
            if not hazard.is_in(running.argv):
                continue
            if hazard.is_in(planned.argv):
                remedy = f"{hazard.remedy}, and run kvtierctl apply"
            else:
                remedy = f"kvtierctl restart {unit_name(planned.id)} starts it without that option"
            notes.append(f"{planned.id}: {hazard.harm}; {remedy}")
    return notes
