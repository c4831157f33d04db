"""``import --args`` gives a script its arguments."""

import pytest

from tests.support.imports import as_saved_on_windows, run_import, write_file

RANK = "export ASCEND_RT_VISIBLE_DEVICES=$1\nvllm serve /m --port $2\n"


@pytest.mark.parametrize(
    ("text", "arguments"),
    [
        (RANK, "3 8002"),
        ("vllm serve /m --port ${1:-8002}", ""),
        ("vllm serve /m --port ${1:-9000} --seed ${2:-1}", "8002"),
        ('vllm serve /m "$@"', "--port 8002"),
        ('model=$1; shift; vllm serve "$model" "$@"', "'/my models/a' --port 8002"),
        ("vllm serve /m --port 800$#", "a ''"),
        ("vllm serve /m --port $((8000 + $1))", "2"),
        ("case $1 in a) vllm serve /a;; b) vllm serve /b --port 8002;; esac", "b"),
        ('port=8001; [ "$1" = b ] && port=8002; vllm serve /m --port $port', "b"),
        ('exec "$@"', "vllm serve /m --port 8002"),
    ],
)
def test_the_refusal_names_the_option_with_which_the_script_imports(tmp_path, text, arguments):
    script = write_file(tmp_path / "start.sh", as_saved_on_windows(text))
    assert "--args" in run_import(script).error["hint"]
    assert run_import(script, "--args", arguments).engine["port"] == 8002


def test_other_refusals_do_not_name_it(tmp_path):
    script = write_file(tmp_path / "start.sh", "echo $1; vllm serve $MODEL")
    assert "--args" not in run_import(script).error["hint"]


def test_each_start_gives_an_engine_also_in_a_container(tmp_path):
    script = write_file(tmp_path / "rank.sh", RANK)
    docker = write_file(tmp_path / "docker.sh", "docker run --net=host --runtime=ascend -it i bash")
    engines = run_import(script, docker, "--args", "2 8001", "--args", "5 8002").settings["engine"]
    assert [(e["devices"], e["port"], e["image"]) for e in engines] == [([[2], [5]], [8001, 8002], "i")]


def test_a_missing_argument_is_named(tmp_path):
    script = write_file(tmp_path / "start.sh", "export NIC=$2\nvllm serve $1")
    assert "start.sh:1: $2 is empty" in run_import(script, "--args", "/m").notes
    assert "$1 is empty" in run_import(script, "--args", "").error["why"]


@pytest.mark.parametrize(
    ("files", "arguments"),
    [
        ({}, "1"),
        ({"rank.sh": RANK}, "'1"),
        ({"rank.sh": RANK}, "\1"),
        ({"e.service": "[Service]\nExecStart=vllm serve /m"}, "1"),
        ({"rank.sh": RANK, "all.sh": "bash rank.sh 0 8000"}, "1 8001"),
    ],
)
def test_arguments_that_cannot_be_used_are_refused(tmp_path, files, arguments):
    paths = [write_file(tmp_path / name, text) for name, text in files.items()]
    assert run_import(*paths, "--args", arguments).error["code"] == "import.arguments"


def test_a_refusal_names_the_argument_that_the_script_did_not_get(tmp_path):
    script = tmp_path / "run.sh"
    script.write_text('export ASCEND_RT_VISIBLE_DEVICES="0,x$1"\nvllm serve /models/m\n')
    why = run_import(script, "--args", "").error["why"]
    assert "is '0,x', not a list of numbers" in why
    assert "run.sh:1: $1 is empty, since the script gets fewer arguments" in why
