"""SGLang's variable for MemCache's options is read, and does not reach the settings."""

import json

import pytest

from tests.support.imports import as_saved_on_windows, run_import, write_file

POOL = {"dram_size": "5GB", "meta_service_url": "tcp://127.0.0.1:5300"}
BACKEND = "--enable-hierarchical-cache --hicache-storage-backend npu_memcache"


def import_script(directory, options=BACKEND):
    command = f"SGLANG_HICACHE_MEMCACHE_CONFIG_PATH=pool.json sglang serve --model-path /m --tp 4 {options}"
    return run_import(write_file(directory / "start.sh", f"cd {directory}\n{command}"))


@pytest.mark.parametrize(
    ("option", "dram"),
    [("", "20GiB"), ("""--hicache-storage-backend-extra-config '{"dram_size": "2GB"}' """, "8GiB")],
)
def test_the_file_gives_the_pool_and_the_option_wins(tmp_path, option, dram):
    write_file(tmp_path / "pool.json", as_saved_on_windows(json.dumps(POOL, indent=1)))
    output = import_script(tmp_path, f"{BACKEND} {option}")
    assert (output.settings["pool"], output.settings["meta"]) == ({"dram": dram}, {"port": 5300})
    assert (output.engine.get("env"), output.refusals) == (None, [])


def test_a_missing_file_is_named(tmp_path):
    output = import_script(tmp_path)
    assert "pool.json cannot be read" in output.notes
    assert output.refusals == []


def test_a_broken_file_matters_only_to_an_engine_that_reads_it(tmp_path):
    write_file(tmp_path / "pool.json", "[]")
    assert "pool.json" in import_script(tmp_path).error["why"]
    assert import_script(tmp_path, options="").refusals == []
