"""kvtierctl demo: what it says of its progress, and before it starts a real engine."""

import json
import subprocess
import sys
from types import SimpleNamespace

import pytest

from kvtierd.cli.progress import ProgressLine
from kvtierd.cli.workload import demo


def test_without_a_terminal_a_step_is_one_line_and_a_long_one_shows_signs_of_life(capsys, monkeypatch):
    now = 0
    monkeypatch.setattr(demo, "time", SimpleNamespace(monotonic=lambda: now))
    with ProgressLine(quiet=False) as show:
        say = demo._StepPrinter(show, quiet=False)
        for title, seconds in (("short", 20), ("long", 70)):
            say.begin_step(title)
            for _ in range(seconds):
                now += 1
                say("loading")
    lines = [line.rpartition("] ")[2] for line in capsys.readouterr().err.splitlines()]
    assert lines == ["* short", "* long", "loading", "loading"]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [None, 'plugin = "vllm-ascend"\n'])
def test_an_environment_that_is_not_for_this_engine_on_a_cpu_is_refused(tmp_path, settings):
    if settings:
        (tmp_path / "engine.toml").write_text(settings)
    command = ["demo", "--engine", "sglang", "--python", tmp_path / "bin" / "python", "--json"]
    done = subprocess.run([sys.executable, "-m", "kvtierd.cli", *command], capture_output=True, timeout=60)
    assert done.returncode == 2
    assert "make demo ENGINE=sglang" in json.loads(done.stdout)["error"]["hint"]
