"""Carries out the steps of an episode."""

import contextlib
import dataclasses
import functools
import signal
import threading
import time
from collections.abc import Callable

import psutil

from kvtierd.errors import KvtierError
from tests.faults.lab import ClientSlot, Lab, ask_endpoint, unit_process
from tests.faults.schedule import Step
from tests.support.card_links import link_down
from tests.support.nodes import RealNode

VERB_WAIT_SECONDS = 60.0
Strike = Callable[[], None]


class Faults:
    """The faults of one episode. Nodes are numbered from the master at its beginning."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._nodes = sorted(lab.nodes, key=lambda node: node is not lab.master)
        self._slots = sorted(lab.slots, key=lambda slot: self._nodes.index(slot.node))
        self._threads: dict[threading.Thread, Step] = {}
        self._unplugged: dict[psutil.Process, Step] = {}
        self.failed: list[Step] = []  # commands that were refused, or that a later fault has ended

    def aim(self, step: Step) -> Strike | None:
        """Returns a function that strikes at once and does not block; ``None`` while the victim does not run."""
        if step.action in ("kill", "pause") and step.target != "node":
            return self._aim_signal(step)
        if step.target == "node":
            work = self._aim_at_node(step)
        elif step.action == "restart":
            work = self._aim_restart(step)
        elif step.action == "unplug":
            process = self._process(step)
            work = process and functools.partial(self._unplug, step, process)
        elif step.action == "slow":
            client = self._slot(step).client
            work = client and functools.partial(client.slow_down, kind=step.target, seconds=step.seconds)
        else:
            work = functools.partial(getattr(self, f"_{step.action}"), step)
        return work and functools.partial(self._in_background, step, work)

    def unfinished(self) -> list[Step]:
        """Returns the pauses and cuts that last, and the commands that have not returned."""
        return [step for thread, step in self._threads.items() if thread.is_alive()]

    @property
    def has_unplugged(self) -> bool:
        return bool(self._unplugged)

    def advised_restarts(self) -> list[Step]:
        """Returns the restarts that mend the dead links, and after those the MetaService's if ``status`` names it."""
        if steps := self._reconnecting_restarts():
            return steps
        names_meta = any("kvtierctl restart meta" in text for text in self._lab.complaints.values())
        return [Step("restart", "meta", 1)] if names_meta else []

    def _reconnecting_restarts(self) -> list[Step]:
        """Returns a restart for each process that has lost its link and still runs, if only that reconnects it."""
        if self._lab.setup.protocol != "device_rdma":
            return []
        steps = [step for process, step in self._unplugged.items() if self._process(step) == process]
        return [dataclasses.replace(step, action="restart", seconds=0, window="") for step in steps]

    # -- victims

    def _node(self, step: Step) -> RealNode:
        return self._nodes[(step.number - 1) % len(self._nodes)]

    def _slot(self, step: Step) -> ClientSlot:
        return self._slots[(step.number - 1) % len(self._slots)]

    def _unit(self, step: Step) -> tuple[RealNode, str]:
        if step.target == "provider":
            units = self._lab.provider_units()
            return self._node(step), units[(step.number - 1) % len(units)]
        if step.target == "meta":
            running = (node for node in self._nodes if unit_process(node, "meta-main"))
            return next(running, self._lab.master), "meta-main"
        return self._node(step), "endpoint-main"

    def _process(self, step: Step) -> psutil.Process | None:
        with contextlib.suppress(psutil.Error):
            if step.target == "daemon":
                pid = self._node(step).daemon_pid
                return psutil.Process(pid) if pid else None
            if step.target == "client":
                client = self._slot(step).client
                return psutil.Process(client.unit.pid) if client else None
            if step.target == "relay":
                endpoints = filter(None, (unit_process(node, "endpoint-main") for node in self._nodes))
                return next((relay for endpoint in endpoints for relay in endpoint.children()), None)
            return unit_process(*self._unit(step))
        return None

    # -- actions

    def _aim_signal(self, step: Step) -> Strike | None:
        process = self._process(step)
        if process is None:
            return None

        def resume() -> None:
            time.sleep(step.seconds)
            _send(process, signal.SIGCONT)

        def pause() -> None:
            _send(process, signal.SIGSTOP)
            self._in_background(step, resume)

        return pause if step.action == "pause" else functools.partial(_send, process, signal.SIGKILL)

    def _aim_restart(self, step: Step) -> Strike | None:
        if step.target == "daemon":
            process = self._process(step)
            return process and functools.partial(_send, process, signal.SIGTERM)
        if step.target == "client":
            client = self._slot(step).client
            return client and (lambda: (client.stop_traffic(), client.leave()))
        node, unit = self._unit(step)
        restart = functools.partial(
            node.client.control_unit, unit, "ACTION_RESTART", VERB_WAIT_SECONDS, force=True
        )
        return restart if node.alive else None

    def _aim_at_node(self, step: Step) -> Strike | None:
        node, network = self._node(step), self._lab.network

        def cut_off() -> None:
            network.blackhole(node.number)
            time.sleep(step.seconds)
            network.heal(node.number)

        return node.kill_host if step.action == "kill" else network and cut_off

    def _cut(self, step: Step) -> None:
        """Closes the links of the master's endpoint: all of them, or those of one peer."""
        if step.target == "peer":
            ask_endpoint(self._lab.master, "drop_peer", self._node(step).name)
        else:
            ask_endpoint(self._lab.master, "cut")

    def _unplug(self, step: Step, process: psutil.Process) -> None:
        self._unplugged[process] = step
        node = self._slot(step).node if step.target == "client" else self._node(step)
        with link_down(node, process.pid):
            time.sleep(step.seconds)

    def _purge(self, _: Step) -> None:
        self._lab.master.client.purge()

    def _switchover(self, _: Step) -> None:
        master = self._lab.master
        successor = next(node for node in self._nodes if node is not master)
        master.client.switchover(successor.name, VERB_WAIT_SECONDS)

    def _in_background(self, step: Step, work: Strike) -> None:
        def run() -> None:
            try:
                work()
            except (KvtierError, AssertionError, OSError) as error:
                self.failed.append(step)
                self._lab.journal.note(f"{step} failed: {str(error).splitlines()[0]}")

        thread = threading.Thread(target=run, daemon=True)
        self._threads[thread] = step
        thread.start()


def _send(process: psutil.Process, number: signal.Signals) -> None:
    """psutil refuses a process id that has been reused."""
    with contextlib.suppress(psutil.NoSuchProcess):
        process.send_signal(number)
