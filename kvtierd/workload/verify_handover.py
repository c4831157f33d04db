"""Proves that KV passes from a prefill engine to a decode engine, for a request through the gateway."""

import asyncio
import dataclasses
import json
import time
from collections.abc import Callable, Iterable, Sequence

from kvtierd.base.secrets.files import read_secret
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.verify.asking import COUNTER_LAG_SECONDS
from kvtierd.engines.verify.prompts import random_prompt
from kvtierd.engines.verify.steps import USUAL_LENGTH, ProofOptions
from kvtierd.errors import WorkloadError
from kvtierd.gateway import client
from kvtierd.plan.gateway import GatewayPlan
from kvtierd.plan.model import HttpCall

# Of the prompt. After a hand-over, a decode engine computes only a token or a partial block.
MAX_COMPUTED_SHARE = 0.5


@dataclasses.dataclass(frozen=True, slots=True)
class HandoverProof:
    """The result of a handover check.

    ``computed_tokens`` are the prompt tokens that decode engines computed meanwhile; ``None`` if they never compute
    any.
    """

    model: str
    prompt_tokens: int
    computed_tokens: int | None

    @property
    def ok(self) -> bool:
        """Whether the decode engines computed less than half of the prompt."""
        return (self.computed_tokens or 0) < MAX_COMPUTED_SHARE * self.prompt_tokens


async def prove_handover(
    gateway: GatewayPlan,
    workers: Sequence[pb.GatewayWorker],
    count_prompts: Callable[[pb.GatewayWorker], pb.PromptCountsReply],
    options: ProofOptions,
    key_file: str | None,
    read_key: Callable[[str], str] = read_secret,
) -> HandoverProof:
    """Sends a new prompt through the gateway, and returns how much of it the decode engines' counters show as computed.

    Engines with a bootstrap handover are not scraped. Raises ``WorkloadError`` if the counters do not show the request
    in time.

    Raises:
        KvtierError: there is no decode engine of the model, or the gateway or an engine does not answer.
    """
    decoders = [
        w for w in workers if w.role == "decode" and w.state == "in" and options.model in {"", w.model}
    ]
    if not decoders:
        raise WorkloadError(
            f"the gateway routes to no decode engine{f' of {options.model}' if options.model else ''}",
            hint="kvtierctl status lists its workers",
            code="verify.no-decode",
        )
    model = decoders[0].model
    decoders = [worker for worker in decoders if worker.model == model]
    # With a bootstrap room, a decode engine never computes a prompt: it fails without the hand-over.
    counted = [worker for worker in decoders if worker.handover != "bootstrap"]
    computed_before, received_before = _sum_counts(map(count_prompts, counted))
    length = options.length or USUAL_LENGTH
    body = {
        "model": model,
        "prompt": random_prompt(options.seed, length),
        "max_tokens": options.max_tokens,
    }
    call = HttpCall(path="/v1/completions", body=body, bearer_file=key_file)
    try:
        prompt_tokens = await client.call_gateway(
            gateway.url, call, _parse_prompt_token_count, options.deadline_seconds, read_key
        )
    except client.GatewayRefusedError as error:
        if error.status in {400, 413}:
            error.why = f"a prompt of {length:,} characters was refused"
            error.hint = "if it is too long for the engines' max-model-len, lower --length or --max-tokens"
        elif error.status == 401:
            error.hint = "give the clients' key with --api-key-file"
        raise
    except client.GatewayError as error:
        if error.stable_code == "gateway.no-key":  # its own advice is for the admin key, which kvtierd writes
            error.hint = "put a client's key into a file of mode 0600, and name that with --api-key-file"
        raise
    if not counted:
        return HandoverProof(model, prompt_tokens, None)
    deadline = time.monotonic() + COUNTER_LAG_SECONDS
    while True:  # the counters may lag behind the answer
        computed_now, received_now = _sum_counts(map(count_prompts, counted))
        computed_tokens = computed_now - computed_before
        received_tokens = received_now - received_before
        if computed_tokens + received_tokens >= MAX_COMPUTED_SHARE * prompt_tokens:
            return HandoverProof(model, prompt_tokens, computed_tokens)
        if time.monotonic() > deadline:
            raise WorkloadError("the decode engines' metrics do not show the request", code="verify.answer")
        await asyncio.sleep(0.1)


def _parse_prompt_token_count(body: bytes) -> int:
    return int(json.loads(body)["usage"]["prompt_tokens"])


def _sum_counts(replies: Iterable[pb.PromptCountsReply]) -> tuple[int, int]:
    """Returns the prompt tokens that the engines have computed, and those that they have received."""
    counts = list(replies)
    return sum(each.computed_tokens for each in counts), sum(each.received_tokens for each in counts)
