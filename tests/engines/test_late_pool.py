"""vllm-ascend 0.30 serves before its weights are hashed, and gets the pool when they are."""

import uuid

import pytest

from tests.engines.connector_lab import POLL_SECONDS, StartingLab, Wanted, prompt
from tests.engines.connector_load import ask_right, stored_prompt
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

PADDING_BYTES = 20 * 1024**3  # sparse; hashing it takes seconds
HASH_SECONDS = 600


@pytest.mark.parametrize(
    "wanted",
    [Wanted("late", "async"), Wanted("late", "layer", settings={"args": {"keep-model-path": True}})],
    ids=["identity in the link", "layer-wise with its own path"],
)
def test_an_engine_serves_without_the_pool_until_a_daemon_has_hashed_its_weights(reference, wanted):
    lab = StartingLab([wanted])
    engine = lab["late"]
    with (engine.model / "padding.npy").open("wb") as padding:  # kvtierd counts it, and vLLM does not load it
        padding.truncate(PADDING_BYTES)

    def is_hashing():
        return any("until its weights are hashed" in note for note in lab.node.status().notes)

    with lab:
        engine.wait_for_proof("waiting")
        pid = engine.unit.pid
        assert is_hashing()
        lab.node.stop_daemon()
        tokens = prompt(uuid.uuid4().hex)
        for _ in range(3):
            assert ask_right(engine, reference, tokens).pool_tokens == 0
            engine.empty_own_tiers()

        lab.node.start_daemon()
        wait_until(is_hashing, 60, lab.node.describe)
        wait_until(lambda: not is_hashing(), HASH_SECONDS, lab.node.describe, POLL_SECONDS)
        engine.wait_for_proof("right")
        assert ask_right(engine, reference, tokens).pool_tokens == 0, "nothing was saved without the identity"
        assert ask_right(engine, reference, stored_prompt(engine, reference)).pool_tokens > 0
        assert (engine.unit.pid, engine.failed_loads()) == (pid, 0)
