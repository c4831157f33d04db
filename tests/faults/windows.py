"""Observes the recoveries at which faults are aimed.

Each function is called just after the fault that begins the recovery. It returns a probe of whether the window is open now.
"""

import contextlib
from collections.abc import Callable, Iterator

import psutil

from kvtierd.errors import KvtierError
from tests.faults.lab import Lab, ask_endpoint, emulation_root, unit_process
from tests.support.delays import is_waiting, set_delays
from tests.support.demo_node import was_started_with

ALLOCATE_SECONDS = 6.0
Probe = Callable[[], bool]


def watch_replay(lab: Lab) -> Probe:
    """A provider has sent a part of its keys, and not yet the end."""
    # By the time of the endpoint's start, since a new endpoint counts from 0.
    earlier_keys = {
        each["started_unix_seconds"]: each["gate"]["replayed_keys"] for each in _endpoint_statuses(lab)
    }

    def is_open() -> bool:
        for status in _endpoint_statuses(lab):
            gate, endpoint = status["gate"], status["started_unix_seconds"]
            if not gate["replaying"]:
                earlier_keys[endpoint] = gate["replayed_keys"]
            elif gate["replayed_keys"] > earlier_keys.get(endpoint, 0):
                return True
        return False

    return is_open


def watch_drain(lab: Lab) -> Probe:
    """An endpoint lets the loads end before a planned action."""
    return lambda: any(status["drains"] or status["mode"] == "drain" for status in _endpoint_statuses(lab))


def watch_purge(lab: Lab) -> Probe:
    """A purge has removed a part of the keys. The first fall counts, since the metrics answer slowly meanwhile."""
    keys_before = 0.0

    def is_open() -> bool:
        nonlocal keys_before
        keys = lab.metrics().get("stored_keys", 0)
        has_fallen = 0 < keys < keys_before
        keys_before = keys
        return has_fallen and _is_purging(lab)

    return is_open


def _is_purging(lab: Lab) -> bool:
    """Whether the master's daemon runs the program that removes the keys."""
    pid = lab.master.daemon_pid
    with contextlib.suppress(psutil.Error):
        children = psutil.Process(pid).children(recursive=True) if pid else []
        return any(was_started_with(child, "run_purge.py") for child in children)
    return False


def watch_join(lab: Lab) -> Probe:
    """A provider is connected, and waits for its memory. From now on, allocations are slow."""
    set_allocation_delay(lab, ALLOCATE_SECONDS)

    def is_allocating(node, unit: str) -> bool:
        process = unit_process(node, unit)
        return process is not None and is_waiting(emulation_root(node), "allocate", process.pid)

    return lambda: any(is_allocating(node, unit) for node in lab.nodes for unit in lab.provider_units())


def watch_copy(lab: Lab) -> Probe:
    """A client has an address in the pool, and the driver has not moved the bytes yet."""

    def is_copying(slot) -> bool:
        client = slot.client
        return client is not None and is_waiting(emulation_root(slot.node), "copy", client.unit.pid)

    return lambda: any(map(is_copying, lab.slots))


def set_allocation_delay(lab: Lab, seconds: float) -> None:
    for node in lab.nodes:
        set_delays(emulation_root(node), allocate_seconds=seconds)


def _endpoint_statuses(lab: Lab) -> Iterator[dict]:
    for node in sorted(lab.nodes, key=lambda node: node is not lab.master):
        process = unit_process(node, "endpoint-main")
        with contextlib.suppress(KvtierError, psutil.Error):
            # Waiting for a paused endpoint would hide the others.
            if process is not None and process.status() != psutil.STATUS_STOPPED:
                yield ask_endpoint(node, "status")


WATCHERS = {
    "replay": watch_replay,
    "drain": watch_drain,
    "purge": watch_purge,
    "join": watch_join,
    "copy": watch_copy,
}
