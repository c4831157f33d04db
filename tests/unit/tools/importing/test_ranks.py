"""The data-parallel ranks that a launcher starts on one host become one engine."""

import itertools

import pytest

from tests.support.imports import as_saved_on_windows, import_running, run_import, write_file

MULTI_PORT = "data-parallel-multi-port-external-lb"
OPTIONS = "--enable-expert-parallel -tp 2 --data-parallel-address 192.0.2.7 --data-parallel-rpc-port 13300"


def import_ranks(directory, *starts, size=4, before="", options=""):
    """Each start is the script's arguments: cards, port and rank."""
    script = (
        f"export ASCEND_RT_VISIBLE_DEVICES=$1\n{before} vllm serve /weights/moe --port $2 {OPTIONS} {options}"
        f" --data-parallel-size {size} --data-parallel-rank $3\n"
    )
    file = write_file(directory / "rank.sh", as_saved_on_windows(script))
    return run_import(file, *itertools.chain.from_iterable(("--args", start) for start in starts))


def test_all_ranks_keep_their_ports_in_whatever_order_they_are_given(tmp_path):
    result = import_ranks(tmp_path, "6,7 8003 3", "0,1 8000 0", "4,5 8002 2", "2,3 8001 1")
    engine = result.engine
    assert (engine["name"], engine["port"], engine["devices"]) == ("moe", 8000, list(range(8)))
    assert (engine["args"]["data-parallel-size-local"], engine["args"][MULTI_PORT]) == (4, True)
    assert "data-parallel-rank" not in engine["args"]
    assert "port" not in result.differences
    assert result.refusals == []  # also the MetaService's default port has made way
    assert "ranks 0 to 3 are one engine" in result.notes
    assert "differ" not in result.notes


def test_the_ranks_of_a_second_host_are_its_part(tmp_path):
    result = import_ranks(tmp_path, "0,1 8000 2", "2,3 8001 3")
    assert result.engine["args"]["data-parallel-start-rank"] == 2
    assert "one part of an engine" in result.notes
    assert result.refusals == []


def test_running_ranks_are_joined_too(tmp_path, monkeypatch):
    def command(rank):
        words = f"serve /weights/moe --port {8000 + rank} {OPTIONS} -dp 2 --data-parallel-rank {rank}".split()
        return tmp_path / "vllm", words, {"ASCEND_RT_VISIBLE_DEVICES": f"{2 * rank},{2 * rank + 1}"}

    engine = import_running(monkeypatch, command(1), command(0)).engine
    assert (engine["port"], engine["devices"], engine["args"][MULTI_PORT]) == (8000, [0, 1, 2, 3], True)


@pytest.mark.parametrize(
    ("size", "second_port", "new_ports"),
    [(4, 8010, "8000, 8001"), (3, 8001, "8000")],
    ids=["gap", "unequal hosts"],
)
def test_ports_that_change_are_a_difference(tmp_path, size, second_port, new_ports):
    result = import_ranks(tmp_path, "0,1 8000 0", f"2,3 {second_port} 1", size=size)
    assert result.differences["port"] == (f"8000, {second_port}", new_ports)
    assert result.refusals == []


def test_the_engine_gets_the_cpus_of_all_ranks_and_other_differences_are_named(tmp_path):
    before = "env CACHE=/cache/$3 taskset -c $4"
    result = import_ranks(tmp_path, "0,1 8000 0 0-3", "2,3 8001 1 4-7", size=2, before=before)
    assert (result.engine["cpus"], result.engine["env"]) == ("0-7", {"CACHE": "/cache/0"})
    assert "They differ in env.CACHE;" in result.notes


def test_a_key_is_no_difference(tmp_path):
    result = import_ranks(
        tmp_path, "0,1 8000 0", "2,3 8001 1", size=2, options="--api-key sk-0123456789abcdef"
    )
    assert result.engine["api_key_file"].endswith("/moe.key")
    assert "differ" not in result.notes


def test_two_engines_on_one_host_stay_two(tmp_path):
    starts = ("0,1 8000 0 13300", "2,3 8001 1 13300", "4,5 8100 0 13400", "6,7 8101 1 13400")
    result = import_ranks(tmp_path, *starts, size=2, options="--data-parallel-rpc-port $4")
    assert [engine["devices"] for engine in result.settings["engine"]] == [[0, 1, 2, 3], [4, 5, 6, 7]]
    assert result.refusals == []


def test_ranks_with_a_gap_stay_apart(tmp_path):
    assert len(import_ranks(tmp_path, "0,1 8000 0", "2,3 8001 2").settings["engine"]) == 2
