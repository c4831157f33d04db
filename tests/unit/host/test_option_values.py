"""An installed engine's own parser judges the values of the settings."""

import json
import sys

import pytest

from kvtierd.host.ask_engine import VALUES_VARIABLE
from kvtierd.host.software.engine_profiles import Installation, ask_engines
from kvtierd.host.software.option_values import MAX_VALUES_CHARS, choose_values, words_of_args
from kvtierd.host.view import CommandResult, SystemRunner
from kvtierd.node.planning.inputs import inventory_of_this_host, plan_for
from kvtierd.plan.engine_profile import ProfileSource, argument_problems
from kvtierd.plugins import load_plugins
from kvtierd.settings import Settings
from tests.support.mentions import Mentions

ENGINE = """
import argparse, json

def optional(convert):
    return lambda text: None if text == "None" else convert(text)

def table(text):
    if set(json.loads(text)) - {"a", "b"}:
        raise argparse.ArgumentTypeError("it has an unknown key")

def even(text):
    if int(text) % 2:
        raise argparse.ArgumentTypeError("it is odd")

def on_a_card(text):
    raise RuntimeError("no card")

parser = argparse.ArgumentParser()
parser.add_argument("--retention-interval", type=optional(int))
parser.add_argument("--max-seqs", "--seqs", type=int)
parser.add_argument("--max-queue", type=even)
parser.add_argument("--sizes", type=int, nargs="+")
parser.add_argument("--level", type=str.lower, choices=["info", "debug"])
parser.add_argument("--table", type=table)
parser.add_argument("--device", type=on_a_card)
parser.add_argument("--log", type=argparse.FileType("w"))
parser.parse_args()
"""


class Engine:
    """The program above as an installation, and the commands that have asked it."""

    def __init__(self, directory):
        self.directory = directory
        self.commands = []
        self.is_broken = False
        (directory / "judging_engine.py").write_text(ENGINE)

    async def ask(self, args):
        values = choose_values(words_of_args(args))

        async def run(command, seconds):
            self.commands.append(command)
            if self.is_broken:
                return CommandResult(tuple(command), error="hangs")
            env = {"PYTHONPATH": str(self.directory), VALUES_VARIABLE: json.dumps(values)}
            return await SystemRunner().run(command, timeout_seconds=seconds, env=env)

        source = ProfileSource(start=("-m", "judging_engine"))
        installation = Installation("engine", "1", sys.executable, source, run, values=values)
        (profile,) = await ask_engines([installation], self.directory)
        return profile


def problems(profile, *words):
    return [problem.text for problem in argument_problems(words, profile) if problem.fatal]


@pytest.mark.slow
async def test_a_value_passes_exactly_where_the_parser_takes_it(tmp_path):
    args = {"retention_interval": "None", "seqs": "None", "sizes": [1, "x"], "level": "INFO", "device": "npu"}
    profile = await Engine(tmp_path).ask(args | {"tab": {"c": 1, "a": 2}})
    assert problems(profile, "--retention-interval", "None", "--level", "INFO", "--device", "npu") == []
    assert problems(profile, "--max-seqs", "None") == [Mentions("invalid int value: 'None'")]
    assert problems(profile, "--sizes", "1", "x") == [Mentions("invalid int value: 'x'")]
    assert problems(profile, "--table", '{"a":2,"c":1}') == [Mentions("an unknown key")]


@pytest.mark.slow
async def test_only_a_new_value_starts_the_engine_and_a_failure_keeps_what_is_known(tmp_path):
    engine = Engine(tmp_path)
    profiles = [await engine.ask({"max-seqs": value}) for value in ("x", "x", 8, "x")]
    assert len(engine.commands) == 2
    assert profiles[3] == profiles[0]
    assert list(profiles[2].verdicts.values()) == [""]

    engine.is_broken = True
    unjudged = await engine.ask({"max-seqs": "x", "sizes": [2]})
    assert (unjudged.options, unjudged.verdicts) == (profiles[0].options, profiles[0].verdicts)
    assert "hangs" in unjudged.problem


@pytest.mark.slow
async def test_asking_shows_no_value_and_opens_no_file(tmp_path):
    engine = Engine(tmp_path)
    kept = tmp_path / "kept.log"
    kept.write_text("kept")
    await engine.ask({"max-seqs": 87654321, "log": f".{kept}"})  # the engine is asked in /
    assert "87654321" not in f"{engine.commands} {(tmp_path / 'engine-profiles.json').read_text()}"
    assert kept.read_text() == "kept"


def test_secrets_paths_and_what_does_not_fit_into_a_variable_are_not_asked():
    args = {
        "api-key": ["sesame1", "sesame2"],
        "hf_token": "sesame3",
        "loader": {"secret_key": "sesame4"},
        "template": "x" * MAX_VALUES_CHARS,
        "tokenizer": "/models/a",
        "eager": True,
        "max_seqs": 8,
    }
    assert [value[:2] for value in choose_values(words_of_args(args))] == [("--max-seqs", "8")]


@pytest.mark.slow
async def test_the_plan_refuses_the_one_engine_whose_value_its_parser_rejects(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (tmp_path / "judging_engine.py").write_text(ENGINE)
    plugins = load_plugins()
    driver = plugins.drivers["refengine"]
    monkeypatch.setattr(type(driver), "profile", lambda *_: ProfileSource(start=("-m", "judging_engine")))
    common = {"plugin": "refengine", "model": "m", "env": {"PYTHONPATH": str(tmp_path)}}
    engines = [
        common | {"name": "bad", "port": 8101, "args": {"max-queue": 7}},
        common | {"name": "good", "port": 8102, "args": {"max-queue": 8}},
    ]
    settings = Settings.model_validate({"node": {"series": "emulated"}, "engine": engines})

    plan = plan_for(settings, await inventory_of_this_host(settings, plugins), plugins)

    rejections = [refusal.message for refusal in plan.refusals if "--max-queue" in refusal.message]
    assert rejections == [Mentions("engine bad", "it is odd")]
