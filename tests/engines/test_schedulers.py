"""The driver's rule on load_async, beside what upstream's own schedulers do on a full L1."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from kvtierd_vllm.schedulers import describe_deadlock
from kvtierd_vllm.transfer import ROLES

from tests.engines.connector_lab import IN_ENGINE
from tests.support.environments import STAND_INS, environment, make_model

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(900)]

BALANCE = {"additional-config": {"enable_balance_scheduling": True}}


def speculative(method, **config):
    return {"speculative-config": {"method": method, "num_speculative_tokens": 3, **config}}


def list_cases(model):
    return {
        "ordinary": ("both", {}),
        "prefill": ("prefill", {}),
        "balance": ("both", BALANCE),
        "eagle": ("both", speculative("eagle", model=model)),  # the scheduler treats MTP in the same way
        "draft": ("both", speculative("draft_model", model=model)),
        "ngram": ("both", speculative("ngram", prompt_lookup_max=3)),
    }


@pytest.mark.parametrize("release", ["0.23", "0.30"])
def test_the_driver_knows_a_hang_exactly_where_there_is_one(release, tmp_path):
    directory = environment(f"vllm-ascend-cpu-{release}")
    model = str(make_model(tmp_path / "tiny"))
    cases = list_cases(model)
    in_vllm_terms = {name: (ROLES[role], options) for name, (role, options) in cases.items()}
    script = Path(__file__).with_name("stepped_scheduler.py")
    env = os.environ | {
        "ASCEND_STAND_INS": str(STAND_INS),
        "PYTHONPATH": str(IN_ENGINE),
        "VLLM_CACHE_ROOT": str(directory / "cache"),
        "HF_HUB_OFFLINE": "1",
    }

    command = [directory / "bin" / "python", script, model, json.dumps(in_vllm_terms)]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=600)

    assert done.returncode == 0, done.stderr[-3000:]
    results = json.loads(done.stdout.splitlines()[-1])
    print(results)
    assert all(result["scheduler"].startswith("vllm_ascend.") for result in results.values())
    assert [name for name, result in results.items() if result["synchronous"]] == []
    hung = [name for name, result in results.items() if result["asynchronous"]]
    assert hung == [name for name, case in cases.items() if describe_deadlock(f"{release}.0", *case, {})]
