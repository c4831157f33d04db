"""A file that may hold prompts is private, and any other follows the umask and the file that it replaces."""

import json
import os
import stat
from pathlib import Path

import pytest

from kvtierd.tools.dataset.convert import ConvertOptions, convert
from kvtierd.tools.dataset.sample import write_sample
from kvtierd.tools.load.aisbench import LoadSession, LoadSettings, write_config
from kvtierd.tools.load.results import RunFiles

PROMPT = "a private question"


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.orjson
def test_a_test_set_is_private_also_over_a_public_one(tmp_path):
    source, output = tmp_path / "in.jsonl", tmp_path / "out.jsonl"
    source.write_text(json.dumps({"context": PROMPT, "length": 1}) + "\n")
    output.touch(0o644)
    convert(ConvertOptions(inputs=(source,), output=output, output_format="qa", min_length=0, max_length=9))
    assert PROMPT in output.read_text()
    assert mode_of(output) == 0o600


def test_of_aisbench_s_files_only_the_prompts_are_private(tmp_path):
    sessions = [LoadSession("1", "", lambda: (PROMPT,))]
    write_config(tmp_path, sessions, LoadSettings("m"), url="http://127.0.0.1:1", tokenizer=Path("/t"))
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert {(PROMPT in path.read_text(), mode_of(path)) for path in files} == {(True, 0o600), (False, 0o644)}


def test_a_run_s_files_are_private_since_errors_may_quote_prompts(tmp_path):
    run = RunFiles(tmp_path / "out")
    run.begin({})
    run.end({})
    assert {mode_of(path) for path in (tmp_path / "out").iterdir()} == {0o600}


@pytest.mark.parametrize(
    ("umask", "before", "after"), [(0o022, None, 0o644), (0o077, None, 0o600), (0o022, 0o640, 0o640)]
)
def test_a_sample_follows_the_umask_and_the_file_that_it_replaces(tmp_path, umask, before, after):
    output = tmp_path / "sample.jsonl"
    if before:
        output.touch(before)
    os.umask(umask)
    write_sample(output, records=1, shortest=5, longest=9, seed=0)
    assert mode_of(output) == after
