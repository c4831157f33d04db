"""The handover guard in upstream's schedulers, at moments that real engines cannot be brought to.

0.35 builds its cache's groups otherwise than ``stepped_scheduler`` does. test_handover_recipe.py runs it.
"""

import os
import subprocess
from pathlib import Path

import pytest
from kvtierd_vllm.handover_plan import PLUGIN

from tests.engines.connector_lab import IN_ENGINE
from tests.support.environments import STAND_INS, environment, make_model

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(900)]


@pytest.mark.parametrize("release", ["0.13", "0.23", "0.30"])
def test_no_copy_is_used_unless_prefill_has_held_its_blocks_and_no_block_leaks(release, tmp_path):
    directory = environment(f"vllm-ascend-cpu-{release}")
    guard = tmp_path / "patches" / "handover-guard"
    for file in PLUGIN.list_files(str(guard)):
        Path(file.path).parent.mkdir(parents=True, exist_ok=True)
        Path(file.path).write_text(file.content)
    env = os.environ | {
        "ASCEND_STAND_INS": str(STAND_INS),
        "PYTHONPATH": f"{IN_ENGINE}:{guard}",
        "VLLM_CACHE_ROOT": str(directory / "cache"),
        "HF_HUB_OFFLINE": "1",
    }
    script = Path(__file__).with_name("stepped_handover.py")

    command = [directory / "bin" / "python", script, make_model(tmp_path / "tiny")]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=600)

    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-3000:]
    assert "passed: copy_outlasts_the_timeout" in done.stdout
    assert "passed: prefill_has_made_a_long_step" in done.stdout
