"""Clients that ask the lab's gateway for documents, and the comparison of their answers with computed ones."""

import concurrent.futures
import contextlib
import dataclasses
import http.client
import json
import os
import random
import re
import string
import threading
import time

from tests.guide.guide_lab import MODEL_NAME

DOCUMENT_TOKENS = 4 * 128 + 8  # four blocks and a little; a letter is a token
ANSWER_TOKENS = 2
CLIENTS = 4
MAX_INTERVAL_SECONDS = 1.0  # between a client's requests; without pauses, misses would take all of the CPU
RECENT_DOCUMENTS = 12
REQUEST_SECONDS = 150  # without the endpoint, a call of MemCache can block for a minute
# An event does harm only between a lookup and its load. A longer delay makes that more likely.
LOAD_DELAY_SECONDS = 0.2
LONG_LOAD_DELAY_SECONDS = 1.5  # still below the 2 s that a drain waits for the next load

# Settings for the lab. L1 holds six documents, and the pool about a hundred.
RACING_ENGINE = {"args": {"num-gpu-blocks-override": 26}}
EVICTING_POOL = {"pool": {"evict_high": 2, "evict_low": 1}}

POOL_HIT = re.compile(rb"Reqid: (\S+), .* need to load: [1-9]")
FAILED_LOAD = re.compile(rb"memcache_backend.py:82\] Failed to get key|A load from the pool has failed")


@dataclasses.dataclass(frozen=True)
class Reply:
    document: str
    tokens: tuple[int, ...] = ()
    logprobs: tuple[float, ...] = ()
    error: str = ""


def new_document():
    return "".join(random.choices(string.ascii_letters, k=DOCUMENT_TOKENS))


def ask(port, document):
    body = {"model": MODEL_NAME, "prompt": document, "max_tokens": ANSWER_TOKENS, "temperature": 0}
    body |= {"ignore_eos": True, "logprobs": 0, "return_tokens_as_token_ids": True}
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=REQUEST_SECONDS)
    try:
        with contextlib.closing(connection):
            connection.request(
                "POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"}
            )
            response = connection.getresponse()
            content = response.read()
    except (OSError, http.client.HTTPException) as error:
        return Reply(document, error=repr(error))
    if response.status != 200:
        return Reply(document, error=f"HTTP {response.status}: {content[:200]!r}")
    (choice,) = json.loads(content)["choices"]
    if choice["finish_reason"] != "length":
        return Reply(document, error=str(choice))
    tokens = tuple(int(token.removeprefix("token_id:")) for token in choice["logprobs"]["tokens"])
    return Reply(document, tokens, tuple(choice["logprobs"]["token_logprobs"]))


class Traffic:
    """While it is entered, clients ask for new documents and for recent ones.

    Attributes:
        new_share: Of the requests. New documents push the old ones out of the pool.
        reach: How many of the latest documents are asked for again.
    """

    def __init__(self, lab, reference):
        self.new_share = 0.2
        self.reach = RECENT_DOCUMENTS
        self.replies = []
        self.documents = [new_document() for _ in range(RECENT_DOCUMENTS)]
        self._lab = lab
        self._reference = reference
        self._vocabulary = json.loads((lab.model / "tokenizer.json").read_text())["model"]["vocab"]
        self._read_bytes = {log: log.stat().st_size for log in map(lab.log_file, lab.ports)}
        self._requests_with_hits = set()
        self._load_failed = False
        self._stopping = threading.Event()
        self._threads = concurrent.futures.ThreadPoolExecutor(CLIENTS)

    def __enter__(self):
        self._lab.delay_loads(LOAD_DELAY_SECONDS)
        self._clients = [self._threads.submit(self._keep_asking) for _ in range(CLIENTS)]
        return self

    def __exit__(self, *_):
        self._stopping.set()
        self._lab.delay_loads(0)
        self._threads.shutdown()
        for client in self._clients:
            client.result()

    def widen_race(self):
        """Delays the loads further, so that the next event is more likely to meet one."""
        self._lab.delay_loads(LONG_LOAD_DELAY_SECONDS)
        self.wait_for_hits()

    def _keep_asking(self):
        while not self._stopping.is_set():
            next_at = time.monotonic() + random.uniform(0, MAX_INTERVAL_SECONDS)
            if random.random() < self.new_share:
                document = new_document()
                self.documents.append(document)
            else:
                document = random.choice(self.documents[-self.reach :])
            self.replies.append(ask(self._lab.gateway_port, document))
            self._stopping.wait(next_at - time.monotonic())

    def pool_hits(self):
        """The requests that found more in the pool than in L1, by the connectors' own logs."""
        self._read_logs()
        return len(self._requests_with_hits)

    def had_failed_load(self):
        self._read_logs()
        return self._load_failed

    def had_wrong_answer(self):
        return bool(self.wrong(self.replies))

    def _read_logs(self):
        for log, read_bytes in self._read_bytes.items():
            with log.open("rb") as file:
                was_rotated = os.fstat(file.fileno()).st_size < read_bytes
                file.seek(0 if was_rotated else read_bytes)
                text = file.read()
                self._read_bytes[log] = file.tell()
            self._requests_with_hits.update(POOL_HIT.findall(text))
            self._load_failed |= bool(FAILED_LOAD.search(text))

    def wait_for_hits(self, count=CLIENTS):
        wanted = self.pool_hits() + count
        self._lab.wait_until(lambda: self.pool_hits() >= wanted, f"{count} more requests hit the pool")

    def wrong(self, replies):
        return [reply for reply in list(replies) if not reply.error and not self._is_right(reply)]

    def _is_right(self, reply):
        prompt = [self._vocabulary[letter] for letter in reply.document]
        return self._reference.agrees(self._lab.model, prompt, reply.tokens, reply.logprobs)

    def ask_again(self):
        """Asks each engine for the recent documents and those that went wrong. In quiet, this finds saved wrong blocks."""
        documents = {
            *self.documents[-RECENT_DOCUMENTS:],
            *(reply.document for reply in self.wrong(self.replies)),
        }
        with concurrent.futures.ThreadPoolExecutor(CLIENTS) as threads:
            asked = [
                threads.submit(ask, port, document)
                for document in documents
                for port in self._lab.ports.values()
            ]
        return [each.result() for each in asked]
