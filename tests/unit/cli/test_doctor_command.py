"""kvtierctl reads the command that is given to doctor as a shell would, before the checks get it."""

import json

import pytest
from typer.testing import CliRunner

from kvtierd.cli.app import app
from tests.unit.doctor.hosts import HOSTS

pytestmark = pytest.mark.slow


def check_script(script):
    options = ["--root", str(HOSTS / "a2-openeuler"), "--only", "engine.command", "--json"]
    (check,) = json.loads(CliRunner().invoke(app, ["doctor", *options, "--", script]).stdout)["checks"]
    return check


def test_a_script_in_one_word_is_split():
    check = check_script("vllm serve /models/qwen \\\n  --config options.yaml\n")
    assert "options.yaml are not checked" in check["found"]


def test_a_broken_line_continuation_fails():
    check = check_script("vllm serve /models/qwen \\ \n  --port 8000\n")
    assert (check["severity"], check["found"][:7]) == ("fail", "line 1:")
