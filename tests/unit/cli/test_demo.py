"""kvtierctl demo with a real engine: what it says before it starts anything."""

import json
import subprocess
import sys

import pytest


@pytest.mark.parametrize("settings", [None, 'plugin = "vllm-ascend"\n'])
def test_an_environment_that_is_not_for_this_engine_on_a_cpu_is_refused(tmp_path, settings):
    if settings:
        (tmp_path / "engine.toml").write_text(settings)
    command = ["demo", "--engine", "sglang", "--python", tmp_path / "bin" / "python", "--json"]
    done = subprocess.run([sys.executable, "-m", "kvtierd.cli", *command], capture_output=True, timeout=60)
    assert done.returncode == 2
    assert "make demo ENGINE=sglang" in json.loads(done.stdout)["error"]["hint"]
