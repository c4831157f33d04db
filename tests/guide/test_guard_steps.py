"""The load guard inside vLLM 0.13's real scheduler and connector, in the orders of events that traffic meets rarely."""

import json
import os
import subprocess
from pathlib import Path

import kvtierd_vllm
import pytest

from tests.guide import programs
from tests.support.environments import STAND_INS, VLLM_ASCEND_0_13, environment

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def results():
    python = environment(VLLM_ASCEND_0_13) / "bin" / "python"
    command = [python, Path(__file__).with_name("stepped_engine.py"), programs.generated_model()]
    env = os.environ | {
        "ASCEND_STAND_INS": str(STAND_INS),
        "PYTHONPATH": str(Path(kvtierd_vllm.__file__).parents[1]),
        "HF_HUB_OFFLINE": "1",
    }
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize(
    ("scenario", "harm"),
    [
        ("load_succeeds", "hit not used"),
        ("ranks_fail_differently", "wrong KV"),
        ("load_fails_beside_a_forward_pass", "wrong KV"),
        ("keys_go_after_the_lookup", "wrong KV"),
        ("keys_stay_unreadable", "stuck"),
        ("client_leaves_during_the_load", "stuck"),
        ("request_is_preempted", "generated tokens lost"),
        ("loads_fill_the_cache", "stuck"),
    ],
)
def test_each_part_of_the_guard_prevents_its_harm(results, scenario, harm):
    assert results[scenario] == {"guard": None, "control": harm}


def test_code_that_was_replaced_after_the_plan_does_not_start(results):
    assert "does not know the code in vllm/v1/outputs.py" in results["other code"]
