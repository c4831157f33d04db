"""A simulated week in an hour; README.md beside this file says what it does and what must hold."""

import argparse
import contextlib
import dataclasses
import json
import os
import random
import shutil
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

from kvtierd.errors import KvtierError
from tests.endurance import summary, week
from tests.endurance.fault_kinds import KINDS, ON_MASTER, OTHERS, SWITCHOVER, Target
from tests.endurance.sampling import sample
from tests.endurance.traffic import Traffic
from tests.endurance.verdicts import timed_out_in_partition, under_way_at_kill
from tests.endurance.week import SPARED
from tests.endurance.week_cluster import DEADLINE_SECONDS, GATEWAYS, WeekCluster, wait_for
from tests.support import full_pool
from tests.support.cluster_lab import ClusterNode
from tests.support.netns_lab import NetLab, why_no_filter, why_not
from tests.support.watch import Watch

SAMPLE_SECONDS = 10.0
OVERTIME_SECONDS = 1200.0  # faults that are later than this are left out, which fails the run


class Run:
    def __init__(self, lab: WeekCluster, seed: int, folder: Path) -> None:
        self.lab, self.folder = lab, folder
        self._rng = random.Random(seed)
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []
        self._traffic = Traffic(lab, seed, self._stop)
        self._requests_counted = self._wrong_blocks_counted = 0

    def week(self, kinds: list[str], seconds: float) -> None:
        try:
            wait_for("the cluster starts", self.lab.healthy)
            self.lab.began = began = time.monotonic()
            self._start_threads()
            for number, kind in enumerate(kinds, start=1):
                assert time.monotonic() < began + seconds + OVERTIME_SECONDS, (
                    f"no time left for fault {number}"
                )
                self._fault(number, kind, began + (number - 0.8) * seconds / len(kinds))
            time.sleep(max(0, began + seconds - time.monotonic()))
        except (Exception, KeyboardInterrupt) as error:
            self._violation(f"the run ended early: {error!r}")
            self._keep_evidence("early-end")
        finally:
            self._stop.set()
            for thread in self._threads:
                thread.join(30)
            if any(thread.is_alive() for thread in self._threads):
                self._violation("a request or call was still unanswered at the end")
            self._count_requests("the end")
            self._record("calls", self._traffic.calls)
            self._keep_evidence("end")

    def _start_threads(self) -> None:
        traffic = self._traffic
        jobs = [self._sample]
        for node in self.lab.nodes.values():
            inside = [traffic.monitor, traffic.count_wrong_blocks, partial(traffic.ask, gateway=False)]
            if node.name in GATEWAYS:
                inside.append(partial(traffic.ask, gateway=True))
            jobs += [partial(node.inside, partial(job, node)) for job in inside]
        self._threads = [
            threading.Thread(target=self._keep_running, args=(job,), daemon=True) for job in jobs
        ]
        for thread in self._threads:
            thread.start()

    def _keep_running(self, job: Callable[[], None]) -> None:
        while not self._stop.is_set():
            try:
                job()
            except Exception:
                self._violation(f"a thread of the test failed: {traceback.format_exc()}")
                self._stop.wait(30)

    def _sample(self) -> None:
        while not self._stop.wait(SAMPLE_SECONDS):
            self.lab.set_clocks()
            self._record("samples", sample(self.lab))

    def _fault(self, number: int, kind: str, due: float) -> None:
        lab, name = self.lab, f"{number}-{kind}"
        node, other = self._rng.sample(lab.others(SPARED), 2)
        target = Target(lab, self._traffic, self._rng, node, other, kind in ON_MASTER)
        began = time.monotonic()
        try:
            self._move_master(target)
            time.sleep(max(0, due - time.monotonic()))
            began = time.monotonic()
            self._inject(name, kind, target)
        except Exception as error:
            self._violation(f"{name}: {error!r}")
            self._keep_evidence(name)
            self._rescue()
        seconds = time.monotonic() - began
        counts = self._count_requests(name)
        self._record(
            "faults", {"kind": kind, "node": target.node.name, "began": began, "seconds": seconds, **counts}
        )
        print(
            f"{number:3} {week.label((began - lab.began) * week.SPEED)}  {kind:28} {target.node.name}  "
            f"all hit after {seconds:3.0f} s, epoch {lab.epoch()}; "
            + ", ".join(f"{n} {what}" for what, n in counts.items()),
            flush=True,
        )

    def _move_master(self, target: Target) -> None:
        master = self.lab.master(DEADLINE_SECONDS)
        if target.is_master and master == target.other.name:
            target.node, target.other = target.other, target.node
        wanted = target.node.name if target.is_master else SPARED
        if master != wanted:
            wait_for(f"{wanted} can be elected", lambda: self.lab.try_switchover(master, wanted))
            self._wait_recovered()

    def _master(self) -> ClusterNode:
        return self.lab[self.lab.master(DEADLINE_SECONDS)]

    def _inject(self, name: str, kind: str, target: Target) -> None:
        engines = {node.name: node.pid("engine-ref") for node in self.lab.nodes.values()}
        watch = Watch(self.lab, load=[])
        # The MetaService leaks 1.4 KiB a connection, so the one that is to grow old is spared the watch's ten a second.
        with watch if target.is_master else contextlib.nullcontext():
            try:
                with full_pool.evictions(self.lab[SPARED], self._master()):
                    KINDS[kind](target)
            finally:
                self._repair()
            self._wait_recovered()
        if wrong := full_pool.read_back(self._master())["wrong"]:
            self._violation(f"{name}: {wrong} keys have wrong bytes")
        if kind != SWITCHOVER and (overlap_seconds := watch.overlap_seconds()):
            self._violation(f"{name}: two MetaServices accepted for {overlap_seconds:.2f} s")
        if kind.startswith("engine-") or "host-lost" in kind:
            del engines[target.node.name]
        restarted = [node for node, pid in engines.items() if self.lab[node].pid("engine-ref") != pid]
        assert not restarted, f"the engines of {restarted} were restarted"

    def _repair(self) -> None:
        """Does what the network's operator, the time service and systemd would."""
        self.lab.clock_errors_seconds.clear()
        self.lab.set_clocks()
        for node in self.lab.nodes.values():
            self.lab.net.heal(node.number)
            if pid := node.daemon_pid:
                os.kill(pid, signal.SIGCONT)
            else:
                if node.name == SPARED:
                    self._violation("the spared daemon has ended")
                node.start_daemon()

    def _wait_recovered(self) -> None:
        wait_for("the cluster is healthy", self.lab.healthy)
        self._traffic.resume()
        now = time.monotonic()
        wait_for(
            "every engine reads from the pool",
            lambda: self._traffic.all_hit_since(now) and self.lab.healthy(),
        )

    def _rescue(self) -> None:
        """After a violation: reboots the other nodes if need be, so that the remaining faults still show something."""
        with contextlib.suppress(KvtierError):
            if self.lab.healthy() and self._traffic.all_hit_since(time.monotonic() - 30):
                self._traffic.resume()
                return
        for node in self.lab.others(SPARED):
            self._traffic.pause(node, gateway=True)
            with self._traffic.killing_engine(node):
                node.kill_host()
        self._repair()
        self._wait_recovered()

    def _count_requests(self, name: str) -> dict[str, int]:
        """Judges and records the requests that have ended since the last call."""
        requests = self._traffic.requests[self._requests_counted :]
        self._requests_counted += len(requests)
        blocks = self._traffic.wrong_blocks - self._wrong_blocks_counted
        self._wrong_blocks_counted += blocks
        self._record("requests", *map(dataclasses.asdict, requests))
        errors = [request for request in requests if request.error]
        not_killed = [request for request in errors if not under_way_at_kill(request, self._traffic.kills)]
        failed = [r for r in not_killed if not timed_out_in_partition(r, self._traffic.partitions)]
        wrong = sum(request.wrong for request in requests)
        if failed:
            self._violation(f"{name}: {len(failed)} failed requests, first {failed[0]}")
        if wrong or blocks:
            self._violation(f"{name}: {wrong} wrong answers, {blocks} wrong blocks from the pool")
        if failed or wrong or blocks:
            self._keep_evidence(name)
        return {
            "requests": len(requests),
            "killed": len(errors) - len(not_killed),
            "cut off": len(not_killed) - len(failed),
            "failed": len(failed),
            "wrong": wrong + blocks,
        }

    def _violation(self, text: str) -> None:
        print(f"VIOLATION {text}", flush=True)
        self._record("violations", text)

    def _record(self, name: str, *rows: object) -> None:
        with (self.folder / f"{name}.jsonl").open("a") as file:
            file.writelines(json.dumps(row) + "\n" for row in rows)

    def _keep_evidence(self, name: str) -> None:
        folder = self.folder / name
        if folder.exists():
            return
        folder.mkdir()
        (folder / "status.txt").write_text(self.lab.told())
        for node in self.lab.nodes.values():
            with contextlib.suppress(OSError):  # a log may be rotated meanwhile
                shutil.copytree(node.directory / "logs", folder / node.name)
            (folder / f"{node.name}.log").write_text(node.log())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--faults", type=int, help="default: one a minute")
    parser.add_argument(
        "--only", nargs="+", choices=KINDS, metavar="KIND", help="these faults, in this order"
    )
    parser.add_argument("--folder", type=Path, default=Path(time.strftime("build/endurance/%Y%m%d-%H%M%S")))
    options = parser.parse_args()
    if reason := why_not() or why_no_filter():
        parser.error(reason)
    count = round(options.minutes) if options.faults is None else options.faults
    kinds = options.only or week.schedule(count, options.seed, on_master=list(ON_MASTER), others=list(OTHERS))
    options.folder.mkdir(parents=True)
    print(
        f"SEED={options.seed}: {len(kinds)} faults in {options.minutes:g} min; samples and logs in {options.folder}",
        flush=True,
    )
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with NetLab(3) as net, WeekCluster(net) as lab:
        Run(lab, options.seed, options.folder).week(kinds, options.minutes * 60)
    return summary.report(options.folder)


if __name__ == "__main__":
    sys.exit(main())
