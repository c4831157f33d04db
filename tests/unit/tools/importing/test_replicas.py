"""Equal engines become the replicas of one table."""

import itertools
import tomllib

import pytest

from kvtierd.cli import main
from kvtierd.settings import Settings, load_settings
from tests.support.imports import INVENTORIES, run_import, write_file


def import_words(directory, *starts, options=""):
    """Each start is the script's arguments: cards, port and what ``options`` take."""
    script = f"export ASCEND_RT_VISIBLE_DEVICES=$1\nvllm serve /weights/q --port $2 -tp 2 {options}\n"
    file = write_file(directory / "serve.sh", script)
    return [file, *itertools.chain.from_iterable(("--args", start) for start in starts)]


@pytest.mark.parametrize(
    ("starts", "keys"),
    [
        (["0,1 8100", "2,3 8102"], {"devices": [[0, 1], [2, 3]], "port": 8100}),
        (["2,3 8101", "0,1 8100"], {"devices": [[0, 1], [2, 3]], "port": [8100, 8101]}),
        (["4,5 8100", "6,7 8102"], {"devices": [[4, 5], [6, 7]], "base_device": 4, "port": 8100}),
    ],
)
def test_equal_engines_get_one_table_and_keep_their_ports(tmp_path, starts, keys):
    result = run_import(*import_words(tmp_path, *starts))
    assert {key: value for key, value in result.engine.items() if key in {"base_device", *keys}} == keys
    assert result.refusals == []
    engines = Settings(**result.settings).engine
    assert {f"{each.devices[0]},{each.devices[1]} {each.port}" for each in engines} == set(starts)


@pytest.mark.parametrize(
    ("options", "starts", "devices"),
    [
        ("--seed $3", ["0,1 8100 1", "2,3 8101 2", "4,5 8102 1"], [[[0, 1], [4, 5]], [2, 3]]),
        ("--api-key $3", ["0,1 8100 first-key", "2,3 8101 second-key"], [[0, 1], [2, 3]]),
        ("", ["0,1 8100", "2,3 8100"], [[0, 1], [2, 3]]),
        ("", ["0,1 8100", "1,2 8101"], [[0, 1], [1, 2]]),
        ("--nnodes 2 --node-rank 1 --master-addr 192.0.2.1", ["0 8100", "1 8101"], [[0], [1]]),
    ],
    ids=["option", "key", "one port", "one card", "several hosts"],
)
def test_engines_that_cannot_be_replicas_stay_apart(tmp_path, options, starts, devices):
    result = run_import(*import_words(tmp_path, *starts, options=options))
    assert [table["devices"] for table in result.settings["engine"]] == devices


def test_replicas_share_their_secrets_files(tmp_path):
    words = import_words(tmp_path, "2,3 8101", "0,1 8100", options="--api-key the-same-key")
    words[0].write_text("export STORE_PASSWORD=the-same-password\n" + words[0].read_text())
    run_import(*words, "--output", tmp_path / "etc/kvtierd.toml")
    engines = load_settings(tmp_path / "etc/kvtierd.toml", {}).engine
    assert [engine.name for engine in engines] == ["q", "q-npu2"]
    assert {engine.env["STORE_PASSWORD"] for engine in engines} == {"the-same-password"}
    (key_file,) = tmp_path.glob("etc/*.key")
    assert {engine.api_key_file for engine in engines} == {str(key_file)}


def test_engines_only_prints_what_can_be_appended_to_a_clusters_file(tmp_path, capsys):
    words = import_words(tmp_path, "0,1 8100", "2,3 8101")
    inventory = INVENTORIES / "a2-8cards.json"
    with pytest.raises(SystemExit) as ended:
        main(["import", *map(str, words), "--inventory", str(inventory), "--engines-only"])
    printed = capsys.readouterr().out
    assert not ended.value.code
    assert list(tomllib.loads(printed)) == ["engine"]
    assert "apply --cluster" in printed
    assert "Engine q-npu2 " in printed
    assert printed.count("PYTHONHASHSEED") == 1
    assert "pool" in run_import(*words).settings
