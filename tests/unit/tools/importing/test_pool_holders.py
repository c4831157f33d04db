"""A pool that a process of its own has held keeps its size."""

import json

import pytest

from tests.support.imports import as_saved_on_windows, import_running, run_import, write_file

A3 = "a3-16dies"
VARIABLE = "MMC_LOCAL_CONFIG_PATH"
SIZE = "ock.mmc.local_service.dram.size = {}\n"
SSD = "ock.mmc.local_service.storage.enabled = true\nubsio.disk.path = /dev/sdx:/dev/sdy\n"
STORE = json.dumps(
    {
        "kv_connector": "AscendStoreConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"backend": "memcache"},
    }
)


@pytest.fixture(autouse=True)
def _confs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_file(tmp_path / "client.conf", SIZE.format("0"))
    write_file(tmp_path / "big.conf", as_saved_on_windows("# the holder's\n" + SIZE.format("48GB") + SSD))
    write_file(tmp_path / "small.conf", SIZE.format("8GB"))
    write_file(
        tmp_path / "other.conf", SIZE.format("8GB") + "ock.mmc.meta_service_url = tcp://127.0.0.1:5900\n"
    )


@pytest.fixture
def run(tmp_path):
    def run(lines, *files, conf="client.conf"):
        engine = f"{VARIABLE}={conf} vllm serve /m -tp 2 --kv-transfer-config '{STORE}'"
        script = write_file(tmp_path / "start.sh", f"cd {tmp_path}\n{lines}\n{engine}")
        return run_import(*files, script, host=A3)

    return run


@pytest.mark.parametrize(
    ("lines", "files", "dram"),
    [
        (f"export {VARIABLE}=big.conf\npython3 meta.py &\nsetsid python3 keep.py &", [], "48GiB"),
        (f"{VARIABLE}=big.conf bash keep.sh &", [], "48GiB"),
        (f"docker run -v $PWD:/c -e {VARIABLE}=/c/big.conf i python3 keep.py", [], "48GiB"),
        (f"{VARIABLE}=big.conf ./keep &\n{VARIABLE}=small.conf ./keep &", [], "56GiB"),
        (f"{VARIABLE}=big.conf ./keep &\n{VARIABLE}=other.conf ./keep &", [], "48GiB"),
        (f"{VARIABLE}=big.conf ./keep &", ["big.conf"], "48GiB"),
        ("", ["big.conf"], "48GiB"),
    ],
)
def test_the_holders_file_gives_the_size_and_its_disks_are_named(run, lines, files, dram):
    output = run(lines, *files)
    assert output.settings["pool"] == {"dram": dram}
    assert "SSD tier on /dev/sdx, /dev/sdy" in output.notes
    assert "nothing is taken" not in output.notes


def test_copies_of_both_files_will_do(run):
    assert run("", "client.conf", "big.conf", conf="/elsewhere/a.conf").settings["pool"] == {"dram": "48GiB"}


def test_without_that_file_the_size_of_0_is_explained(run):
    notes = run(f"{VARIABLE}=/elsewhere/a.conf ./keep &").notes
    assert "dram.size is 0, so another process held the old pool" in notes
    assert "/elsewhere/a.conf may be a pool holder's file" in notes


def test_engines_with_memory_keep_their_size(run):
    output = run(f"{VARIABLE}=small.conf python3 meta.py &", "big.conf", conf="small.conf")
    assert output.settings["pool"] == {"dram": "16GiB"}
    assert "nothing is taken from big.conf" in output.notes


@pytest.mark.slow
def test_a_running_holder_is_found(tmp_path, monkeypatch):
    engine = (tmp_path / "vllm", ["serve", "/m", "--kv-transfer-config", STORE], {VARIABLE: "client.conf"})
    holder = (tmp_path / "keep.py", [], {VARIABLE: "big.conf"})
    assert import_running(monkeypatch, holder, engine, host=A3).settings["pool"] == {"dram": "48GiB"}
