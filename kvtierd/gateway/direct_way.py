"""The way without a door, for the gateways of 0.7.0 and of plugins: plain HTTP, admitted by address, with keys.

An engine's node keeps it open for a gateway's node from when that asks for it, or from an upgrade, until that says that
it has come through the door. So a firewall that lacks the door's port cuts nobody off, and blocking a door opens nothing.
"""

import dataclasses
from collections.abc import Iterable

import psutil

from kvtierd.base.system_calls import system_call
from kvtierd.gateway.workers import Caller, Confirmation, WorkerReport


def callers_after_upgrade(gateway_nodes: Iterable[str]) -> dict[str, Caller]:
    """Returns what a node that comes from 0.7.0 takes the gateways for, until each has answered."""
    return {node: Caller(is_direct=True) for node in gateway_nodes}


def next_caller(before: Caller, answer: Confirmation) -> Caller:
    """A daemon of 0.7.0 names no way."""
    is_direct = before.is_direct if answer.way == "undecided" else answer.way != "door"
    return Caller(answer.certificate or before.certificate, is_direct)


def report_for(report: WorkerReport, caller: Caller) -> WorkerReport:
    """Returns the report as another node gets it: without the engines' keys, unless it needs them."""
    if report.door is None or caller.is_direct:
        return report
    engines = tuple(dataclasses.replace(entry, api_key=None) for entry in report.engines)
    return dataclasses.replace(report, engines=engines, is_door_only=True)


@system_call
def runs_old_gateway(launcher_pid: int) -> bool:
    """Returns whether a server of 0.7.0 is among the launcher's, also a retired one. Only those have children."""
    try:
        launcher = psutil.Process(launcher_pid)
        return any(each.ppid() != launcher_pid for each in launcher.children(recursive=True))
    except psutil.Error:  # one has just ended
        return True
