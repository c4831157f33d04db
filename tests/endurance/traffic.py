"""What the cluster serves all week: requests, which are never retried, and an operator's monitoring."""

import collections
import contextlib
import http.client
import itertools
import random
import re
import threading
import time
from collections.abc import Iterator

from kvtierd.errors import KvtierError
from kvtierd.tools.load.stream import complete
from tests.endurance.verdicts import Kill, Request
from tests.endurance.week import SPARED, SPEED, load_share
from tests.endurance.week_cluster import DEADLINE_SECONDS, GATEWAY_PORT, WeekCluster, wait_for
from tests.support.cluster_lab import ClusterNode
from tests.support.watch import TEXT

PEAK_REQUESTS_PER_SECOND = 1.5  # of each client
NEW_PROMPT_SHARE = 0.25
RECENT_PROMPTS = 8
WRONG_BYTES = re.compile(r'^refengine:l3_failed_loads_total\{.*"wrong-bytes".*\} (\S+)', re.MULTILINE)


def _get(port: int, path: str) -> str:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        if response.status != 200:
            raise http.client.HTTPException(f"{path}: status {response.status}")
        return response.read().decode()


class Traffic:
    """``ask``, ``count_wrong_blocks`` and ``monitor`` run until ``stop``, each in a thread inside its node."""

    def __init__(self, lab: WeekCluster, seed: int, stop: threading.Event) -> None:
        self.requests: list[Request] = []
        self.kills: list[Kill] = []
        self.partitions: list[float] = []  # when each began
        self.wrong_blocks = 0
        self.calls: collections.Counter[str] = collections.Counter()  # to the spared node
        self._lab, self._seed, self._stop = lab, seed, stop
        self._newest_prompt = 0
        self._answers: dict[int, tuple[str, str]] = {}
        self._lock = threading.Lock()
        self._paused: set[tuple[str, bool]] = set()  # clients, by node and whether they use its gateway
        self._busy: set[tuple[str, bool]] = set()

    def ask(self, node: ClusterNode, gateway: bool) -> None:
        client = (node.name, gateway)
        rng = random.Random(f"{self._seed} {client}")
        while not self._stop.wait(
            rng.uniform(0, 2) / PEAK_REQUESTS_PER_SECOND / load_share(self._lab.week_seconds())
        ):
            with self._lock:
                if client in self._paused:
                    continue
                self._busy.add(client)
                began = time.monotonic()
                self._newest_prompt += rng.random() < NEW_PROMPT_SHARE
                prompt = self._newest_prompt - rng.randrange(RECENT_PROMPTS)
            self.requests.append(self._request(node, gateway, prompt, began))
            self._busy.discard(client)

    def _request(self, node: ClusterNode, gateway: bool, prompt: int, began: float) -> Request:
        port = GATEWAY_PORT if gateway else node.engine_port
        try:
            answer = complete(
                "127.0.0.1", port, model="refengine", prompt=f"{prompt} {TEXT}", max_tokens=4,
                timeout_seconds=DEADLINE_SECONDS
            )  # fmt: skip
        except KvtierError as error:
            return Request(node.name, gateway, began, time.monotonic(), error=str(error))
        # Prompts share no block, so each is computed once without the pool; all its answers must agree to the bit.
        usage = answer.usage["kvtier"]
        value = (answer.text, usage["logits_digest"])
        wrong = self._answers.setdefault(prompt, value) != value
        return Request(node.name, gateway, began, time.monotonic(), usage["l3_tokens"], wrong)

    def pause(self, node: ClusterNode, *, gateway: bool) -> None:
        """Ends the requests to a port that is about to close. The spared node's gateway is never paused."""
        with self._lock:
            self._paused.add((node.name, gateway))
        wait_for("the last request ends", lambda: (node.name, gateway) not in self._busy)

    def resume(self) -> None:
        self._paused.clear()

    @contextlib.contextmanager
    def killing_engine(self, node: ClusterNode) -> Iterator[None]:
        """Enters while the engine has a request. Afterwards only gateways may send it more, until ``resume``."""
        deadline = time.monotonic() + 10
        while (node.name, False) not in self._busy and time.monotonic() < deadline:
            time.sleep(0.005)
        with self._lock:
            self._paused.add((node.name, False))
        self.kills.append(kill := Kill(node.name, time.monotonic()))
        try:
            yield
        finally:
            kill.latest = time.monotonic()

    def all_hit_since(self, at: float) -> bool:
        recent = itertools.takewhile(lambda request: request.ended >= at, reversed(self.requests))
        return {r.node for r in recent if r.l3_tokens and not r.gateway} == set(self._lab.nodes)

    def count_wrong_blocks(self, node: ClusterNode) -> None:
        """The reference engine recomputes a block with a bad checksum, so its answers would hide it."""
        before = 0
        while not self._stop.wait(3):
            with contextlib.suppress(OSError, http.client.HTTPException):
                (text,) = WRONG_BYTES.findall(_get(node.engine_port, "/metrics"))
                count = int(float(text))
                with self._lock:
                    self.wrong_blocks += count - before if count >= before else count
                before = count

    def monitor(self, node: ClusterNode) -> None:
        """A scrape and a status call every simulated minute, the rest hourly; a tenth of it on the nodes that die."""
        port = int(node.read_settings()["observe"]["exporter"].rpartition(":")[2])
        client = node.client
        others = [
            client.why,
            client.policy,
            client.peers,
            client.get_plan,
            lambda: _get(port, "/"),
            lambda: _get(port, "/status.json"),
            lambda: list(client.pictures()),
            lambda: list(client.events(cluster=True)),
            lambda: next(client.events(follow=True, last=1)),  # hangs up, as Ctrl-C does
            lambda: next(client.logs("ref", 5, follow=True)),
        ]
        interval_seconds = (60 if node.name == SPARED else 600) / SPEED
        for minute in itertools.count():
            if self._stop.wait(max(0.02, self._lab.began + minute * interval_seconds - time.monotonic())):
                return
            due = {"scrapes": lambda: _get(port, "/metrics"), "status calls": client.status}
            if minute % 60 < len(others):
                due["other calls"] = others[minute % 60]
            for name, call in due.items():
                outcome = name
                try:
                    call()
                except (KvtierError, OSError, http.client.HTTPException, StopIteration) as error:
                    outcome = f"failed {name} ({error!r})"
                if node.name == SPARED:
                    self.calls[outcome] += 1
