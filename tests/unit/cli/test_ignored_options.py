"""An option that has no effect gets a warning, and changes neither the output nor the exit code."""

import dataclasses
import json

import pytest

from kvtierd.cli import main
from kvtierd.tools.load.runner import LoadSettings
from kvtierd.tools.load.start import RunRequest, read_sessions

pytestmark = pytest.mark.slow

MODEL = {
    "model_type": "llama",
    "num_hidden_layers": 2,
    "num_attention_heads": 8,
    "num_key_value_heads": 8,
    "hidden_size": 1024,
    "torch_dtype": "bfloat16",
}
BYTES = "size --bytes-per-token 100000"
DEMAND = "--requests 100 --input 4000"
TRACE = "--trace trace.jsonl"
# These end before they connect to the address: at the unknown kind, and at the missing dataset.
VERIFY_URL = "verify --url http://127.0.0.1:1 --engine-kind unknown"
BENCH = "bench run --dataset missing.jsonl --output out"
BENCH_URL = f"{BENCH} --url http://127.0.0.1:1"


@pytest.fixture
def run(capsys, monkeypatch, tmp_path):
    """Runs a command in a directory with small input files, and without a daemon."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVTIERD_SOCKET", str(tmp_path / "no.sock"))
    monkeypatch.setenv("KVTIERD_SETTINGS", str(tmp_path / "kvtierd.toml"))
    request = {"timestamp": 0, "input_length": 1024, "output_length": 1, "hash_ids": [1, 2]}
    (tmp_path / "trace.jsonl").write_text(f"{json.dumps(request)}\n" * 4)
    (tmp_path / "records.jsonl").write_text('{"context": "some words", "length": 2000}\n' * 4)
    (tmp_path / "config.json").write_text(json.dumps(MODEL))
    (tmp_path / "kvtierd.toml").write_text('[pool]\ndram = "1GiB"\n')

    def call(command):
        with pytest.raises(SystemExit) as ended:
            main(command.split())
        return ended.value.code, *capsys.readouterr()

    return call


@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("verify e", "--env A=1 --api-key-file missing"),
        ("verify e --answer-only", "--seed 1 --length 500 --max-tokens 1 --model m --settle 1 --restart"),
        ("verify --handover", "--env A=1 --settle 1 --restart --wait 5"),
        (VERIFY_URL, "--wait 5"),
        (f"{BENCH} --engine e", "--metrics-url scrape --engine-kind vllm"),
        (BENCH_URL, "--burst-size 2 --seed 1 --speed 2 --time-unit s"),
        (BYTES, "--series A3 --nodes 2 --evict-high 80 --evict-low 60 --dp 2"),
        (f"{BYTES} {DEMAND}", "--form qa --tokenizer missing --concurrency 2 --sample 0.5 --share 0.5"),
        (f"{BYTES} {DEMAND}", "--dtype fp8 --plugin sglang --engine-version 0.23"),
        (f"{BYTES} {DEMAND} --cards 2", "--tp 4 --pp 2"),
        (f"size {TRACE}", "--cards 2 --dp 2 --share 0.5 --series A3 --nodes 2 --evict-high 80"),
        (f"{BYTES} {TRACE} --dram 1GiB --ssd 1TiB", "--series A3 --share 0.5"),
        ("dataset convert --input records.jsonl --output-format qa", "--rounds 2"),
        ("conf check kvtierd.toml", "--memcache-version 1.1.0"),
        ("doctor --known-issues", "--root . --conf missing --only host"),
        ("status --json", "--watch"),
        ("status --cluster", "--all"),
        ("status", "--ca ."),
        ("apply", "--window 60"),
        ("apply --wait --window 0", "--warmup 1 --min-requests 1 --max-ttft-ratio 2"),
        ("apply --wait --retire m", "--max-failure-increase 0.5 --max-hit-rate-drop 0.5"),
    ],
)
def test_an_ignored_option_is_named_and_changes_nothing(run, command, options):
    code, out, err = run(command)
    assert "no effect" not in err
    code_with_options, out_with_options, err = run(f"{command} {options}")
    assert (code_with_options, out_with_options) == (code, out)
    warned_of = [word.rstrip(",") for line in err.splitlines() for word in _subject_of_warning(line)]
    assert {word for word in options.split() if word.startswith("--")} <= set(warned_of)


def _subject_of_warning(line):
    subject, is_warning, _ = line.partition(" no effect ")
    return subject.split() if is_warning else []


@pytest.mark.parametrize(
    "command",
    [
        "verify e --seed 1 --restart --wait 5",
        "verify --handover --api-key-file key --seed 1",
        f"{VERIFY_URL} --env A=1 --api-key-file key",
        f"{BENCH_URL} --rate 1 --seed 1 --engine-kind vllm",
        f"{BENCH_URL} --rate 1 --arrival burst --burst-size 2",
        f"{BENCH_URL} --arrival trace --speed 2 --time-unit s",
        f"{BYTES} {TRACE} --tp 2 --dp 2 --share 0.5 --series A3 --nodes 2 --concurrency 2",
        "size --config config.json --dtype fp8 --cards 2 --tp 2 --dp 2 --plugin sglang",
        "dataset convert --input records.jsonl --rounds 2",
        "apply --wait --window 5 --warmup 1",
    ],
)
def test_an_option_that_is_used_gets_no_warning(run, command):
    _, out, err = run(command)
    assert "no effect" not in out + err
    assert "Usage:" not in err


def test_a_trace_without_text_needs_no_tokenizer(run):
    code, out, _ = run(f"size {TRACE} --tokenizer missing")
    assert code == 0
    assert "--tokenizer has no effect" in out


def test_a_dataset_with_text_needs_no_options_for_making_prompts(tmp_path):
    dataset = tmp_path / "qa.jsonl"
    dataset.write_text('{"question": "Why?"}\n')
    request = RunRequest(dataset, tmp_path / "out", LoadSettings("m"))
    assert read_sessions(request, "")[2] == []
    (note,) = read_sessions(dataclasses.replace(request, chars_per_token=3.0), "")[2]
    assert "--chars-per-token have no effect" in note
