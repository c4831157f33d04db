"""The faults of the guard's table. Each is followed by requests that would meet a wrong block in L1 or in the pool."""

import concurrent.futures
import contextlib
import dataclasses
import http.client
import json
import os
import random
import re
import signal
import time
import uuid

from tests.engines.connector_lab import BLOCK_TOKENS, RequestError, prompt
from tests.support.card_links import link_down
from tests.support.waiting import wait_until

HANG_SECONDS = 45.0  # a request takes under a second on idle cores
ARRIVAL_SECONDS = 1.0  # for a request, or its abort, to get from the API server to the scheduler
STORED_BLOCKS = 4
SHORT_BLOCKS = 4
LONG_BLOCKS = 12
ROWS = {}  # (version, kind, guarded) -> fault -> Tally


class HangError(Exception):
    """The engine answers no more, or never frees its blocks."""


@dataclasses.dataclass
class Tally:
    """What a fault has cost an engine. A hang ends the count."""

    right: int = 0
    wrong: int = 0
    failed: int = 0
    hits: int = 0
    hangs: bool = False

    def __str__(self):
        harms = [f"{self.wrong} WRONG"] * bool(self.wrong) + ["HANGS"] * self.hangs
        return ", ".join([f"{self.right} right", *harms, *[f"{self.failed} failed"] * bool(self.failed)])


class Subject:
    """An engine under a fault, and the answers that it has given."""

    def __init__(self, engine):
        self.engine = engine
        self.hooks = engine.hooks
        self._last_rank = engine.ranks - 1
        self._is_layerwise = "layer" in engine.name
        # With drafts, vLLM keeps a recurrent state only up to a prompt's last block but one.
        self.unhit_blocks = int("recurrent-mtp" in engine.name)
        self._answers = []
        self._tally = Tally()
        engine.timeout_seconds = HANG_SECONDS

    def judge(self, reference):
        for tokens, answer in self._answers:
            is_right = reference.agrees(self.engine.model, tokens, answer.tokens, answer.logprobs)
            self._tally.right += is_right
            self._tally.wrong += not is_right
        return self._tally

    @contextlib.contextmanager
    def until_it_hangs(self):
        try:
            yield
        except HangError:
            self._tally.hangs = True

    def ask(self, tokens, **fields):
        """Returns the number of cached tokens."""
        try:
            answer = self.engine.ask(tokens, **fields)
        except RequestError as error:
            if isinstance(error.__cause__, TimeoutError):
                raise HangError from error
            self._tally.failed += 1
            return 0
        self._answers.append((tokens, answer))
        return answer.pool_tokens

    def ask_pool(self, tokens):
        self.empty_l1()
        cached_tokens = self.ask(tokens)
        self._tally.hits += cached_tokens > 0
        return cached_tokens

    @contextlib.contextmanager
    def asking(self, prompts, **fields):
        """Sends the prompts at once, and waits for their answers at the end of the block."""
        with concurrent.futures.ThreadPoolExecutor(len(prompts)) as threads:
            asked = [threads.submit(self.ask, tokens, **fields) for tokens in prompts]
            yield
            for each in asked:
                each.result()

    def send_and_leave(self, tokens):
        """Returns the connection of a request whose answer nobody reads."""
        connection = http.client.HTTPConnection("127.0.0.1", self.engine.port)
        body = {"prompt": tokens, "max_tokens": 24, "ignore_eos": True, "stream": True}
        connection.request("POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"})
        return contextlib.closing(connection)

    def empty_l1(self):
        self.wait_until_l1_is_free()
        self.engine.request("POST", "/reset_prefix_cache")

    def wait_until_l1_is_free(self):
        """All blocks must come free. Some versions free them only in a later step, hence the short requests."""
        deadline = time.monotonic() + HANG_SECONDS
        while not self._is_l1_free():
            if time.monotonic() > deadline:
                raise HangError
            time.sleep(0.05)

    def _is_l1_free(self):
        try:
            self.engine.ask([3, 4, 5], max_tokens=1)
            metrics = self.engine.request("GET", "/metrics").decode()
        except RequestError:
            return False
        return float(re.search(r"^vllm:kv_cache_usage_perc\S* (\S+)", metrics, re.MULTILINE)[1]) == 0

    def store(self, *seeds):
        """Puts the beginnings of these prompts into the pool, and leaves no copy of them in L1's memory."""
        for seed in seeds:
            tokens = prompt(seed, STORED_BLOCKS)
            deadline = time.monotonic() + HANG_SECONDS
            while self.ask_pool(tokens) < (STORED_BLOCKS - self.unhit_blocks) * BLOCK_TOKENS:
                assert time.monotonic() < deadline, f"{self.engine.name} gets no hit"
        for _ in range(2):
            self.engine.ask(prompt(uuid.uuid4().hex, LONG_BLOCKS), max_tokens=1)
        self.empty_l1()

    def audit(self, seed, blocks):
        """Asks for the prompt from L1, and for its beginnings from the pool."""
        self.ask(prompt(seed, blocks))
        for length in sorted({2, 4, 6, blocks}):
            self.ask_pool(prompt(seed, length))

    @contextlib.contextmanager
    def hook(self, name, content=""):
        new = self.hooks / f"{name}.new"  # the engine must not read an empty file
        new.write_text(content)
        new.rename(self.hooks / name)
        try:
            yield
        finally:
            (self.hooks / name).unlink(missing_ok=True)

    def losing_a_key(self):
        return self.hook(f"lose-{self._last_rank}")

    def take_lost_key(self):
        (self.hooks / f"lost-{self._last_rank}").unlink()  # raises if no key was removed

    def failing_copies(self):
        return link_down(self.engine.node, self.last_rank_pid())

    def last_rank_pid(self):
        return int((self.hooks / f"pid-{self._last_rank}").read_text())

    def pause_next_load(self):
        (self.hooks / ("layer-wise-load" if self._is_layerwise else "batch_get_into_layers")).touch()

    def wait_until_paused(self):
        wait_until((self.hooks / "paused").exists, HANG_SECONDS, f"{self.engine.name} begins a load")

    def resume(self):
        (self.hooks / "paused").unlink(missing_ok=True)

    @contextlib.contextmanager
    def loading(self, seed):
        """One request loads the stored prompt, a second may share its blocks, a third is new and a fourth decodes."""
        with (
            self.asking([prompt(uuid.uuid4().hex, 0)], max_tokens=32),
            self.asking([prompt(seed, 5), prompt(seed, 7), prompt(uuid.uuid4().hex, 1)]),
        ):
            yield


def key_gone(subject, _meet):
    seed = uuid.uuid4().hex
    subject.store(seed)
    with subject.losing_a_key(), subject.loading(seed):
        pass
    subject.take_lost_key()
    subject.audit(seed, 7)


def failing_copies(subject, _meet):
    seed = uuid.uuid4().hex
    subject.store(seed)
    with subject.failing_copies(), subject.loading(seed):
        pass
    subject.audit(seed, 7)


def killed_holder(subject, meet):
    """The engines of a node share the holder, so all wait between lookup and load until ``meet`` has killed it."""
    seed = uuid.uuid4().hex
    subject.store(seed)
    subject.pause_next_load()
    with subject.loading(seed):
        try:
            subject.wait_until_paused()
            meet()
        finally:
            subject.resume()
    subject.audit(seed, 7)
    subject.store(uuid.uuid4().hex)  # waits for the new holder


def kill_holder(node):
    os.kill(node.pid("pool-0"), signal.SIGKILL)
    time.sleep(2.5)  # until the MetaService has dropped its keys


def slow_saves(subject, _meet):
    """Blocks behind a sliding window are reused meanwhile.

    The connector awaits the saves of a request that has ended. So the first goes on, and the others fit beside it.
    """
    long_seed, *short_seeds = (uuid.uuid4().hex for _ in range(3))
    subject.empty_l1()
    has_saved = subject.hooks / "saved-0"
    has_saved.unlink(missing_ok=True)
    with subject.hook("slow-saves", "0.2"):
        with subject.asking([prompt(long_seed, LONG_BLOCKS)], max_tokens=64):
            wait_until(has_saved.exists, HANG_SECONDS, f"{subject.engine.name} saves", 0.01)
            with subject.asking([prompt(seed, SHORT_BLOCKS) for seed in short_seeds]):
                pass
        subject.empty_l1()
    subject.audit(long_seed, LONG_BLOCKS)
    subject.audit(short_seeds[0], SHORT_BLOCKS)


def lost_save(subject, _meet):
    """The connector makes up for it when a sliding window has left those blocks: in a later chunk, or after a hit in L1."""
    for hook in ("lose-save", "lose-saves"):
        seed = uuid.uuid4().hex
        subject.empty_l1()
        with subject.hook(hook):
            subject.ask(prompt(seed, 8))
            subject.wait_until_l1_is_free()
        subject.audit(seed, 9)


def clients_leave(subject, _meet):
    seeds = [uuid.uuid4().hex for _ in range(3)]
    subject.store(*seeds)
    subject.pause_next_load()
    try:
        with contextlib.ExitStack() as clients:
            for seed in seeds:
                clients.enter_context(subject.send_and_leave(prompt(seed, 5)))
            subject.wait_until_paused()
            time.sleep(ARRIVAL_SECONDS)
        time.sleep(ARRIVAL_SECONDS)
    finally:
        subject.resume()
    subject.empty_l1()
    subject.audit(seeds[0], LONG_BLOCKS)


def all_at_random(subject, _meet):
    """Six clients with shared prefixes overfill L1. Their answers cross a block's end, so vLLM preempts some."""
    chance = random.Random(subject.engine.name)
    seeds = [uuid.uuid4().hex for _ in range(5)]
    subject.store(*seeds)
    prompts = [prompt(seed, blocks)[:-16] for seed in seeds for blocks in (3, 5, 6)]
    faults = (subject.losing_a_key, subject.failing_copies, lambda: subject.hook("slow-saves", "0.05"))

    def run_client(client_chance):
        for tokens in client_chance.choices(prompts, k=8):
            if client_chance.random() < 0.2:
                with subject.send_and_leave(tokens):
                    time.sleep(client_chance.uniform(0, 0.2))
            else:
                subject.ask(tokens, max_tokens=16)

    with concurrent.futures.ThreadPoolExecutor(6) as threads:
        clients = [threads.submit(run_client, random.Random(chance.random())) for _ in range(6)]
        while not all(client.done() for client in clients):
            with chance.choice((*faults, contextlib.nullcontext))():
                time.sleep(chance.uniform(0.02, 0.2))
        for client in clients:
            client.result()
    for seed in seeds:
        subject.ask_pool(prompt(seed, 6))


FAULTS = (key_gone, failing_copies, slow_saves, lost_save, clients_leave, all_at_random, killed_holder)


def table():
    """Returns the lines of a Markdown table."""
    titles = ["version", "engine", "guard", *(fault.__name__.replace("_", " ") for fault in FAULTS)]
    rows = [titles, ["---"] * len(titles)]
    for (version, kind, guarded), tallies in ROWS.items():
        cells = [str(tallies.get(fault.__name__, "")) for fault in FAULTS]
        rows.append([version, kind, "yes" if guarded else "no", *cells])
    return [f"| {' | '.join(row)} |" for row in rows]
