import json
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from kvtierd.cli.conf import conf_app
from kvtierd.mmc_conf.detect import SETTINGS_TABLES, detect_kind
from kvtierd.settings import Settings

LOCAL = "ock.mmc.local_service.protocol = host_shm\nock.mmc.local_service.dram.size = 1GB\n"
PART = "[pool]\nevict_high = 85\n"


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("meta", "# ock.mmc.local_service.protocol = x\nock.mmc.log_path\uff1d/x"),
        ("local", LOCAL + "ock.mmc.log_path = /x"),
        ("sglang-meta", '// mine\n{"meta_service_url": "tcp://a:5000", "metrics_url": "",}'),
        ("sglang-storage", "{\u201cprotocol\u201d\uff1a 'host_shm', 'dram_size': '1GB'}"),
        ("settings", '[pool]\ndram = 1GiB\n[meta.extra]\n"ock.mmc.log_level" = "info"'),
        ("settings", 'pool.dram = "1GiB"'),
        ("settings", '[[engine]]\n[engine.env]\nLMCACHE_CHUNK_SIZE = "1"'),
        ("mooncake", '{"protocol": "ascend", "metadata_server": "P2PHANDSHAKE"}'),
        ("lmcache", "chunk_size: 256\nextra_config:\n  metadata_server: x"),
        ("lmcache", "export LMCACHE_LOCAL_CPU=True"),
        ("kv-transfer", '{"kv_connector": "AscendStoreConnector"}'),
        ("other", '{"model_type": "x", "hidden_size": 1, "vocab_size": 2}'),
    ],
)
def test_content_decides_whatever_the_name_and_encoding(kind, text):
    names = ["mmc-meta.conf", "mmc-local.conf", "a.json", "a.toml", "a.conf.bak", "a"]
    encodings = ["utf-8", "utf-8-sig", "utf-16"] if text.isascii() else ["utf-8"]
    assert {detect_kind(text.encode(encoding), name) for name in names for encoding in encodings} == {kind}


def test_all_tables_of_the_settings_are_known():
    assert set(SETTINGS_TABLES) == set(Settings.model_fields)


def check(file, *flags):
    result = CliRunner().invoke(conf_app, ["check", str(file), "--json", *flags])
    answer = json.loads(result.stdout)
    return result.exit_code, answer["kind"], {problem["code"] for problem in answer["problems"]}


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("mmc-meta.conf", "# nothing\n", (0, "meta", {"all-defaults"})),
        ("a.json", "{}", (0, "sglang-meta", {"all-defaults"})),
        ("mmc-local.conf", "ock.mmc.log_level = info", (1, "local", {"missing-key"})),
        ("mmc-meta.conf", LOCAL, (0, "local", {"misleading-name"})),
        ("a.conf", "[meta]\nock.mmc.log_level = info", (0, "meta", {"foreign-comment"})),
        ("a.json", '{"global_segment_size": 1}', (1, "mooncake", {"foreign-file"})),
        ("conf.d/mine.toml", PART, (0, "drop-in", set())),
        ("conf.d/mine.conf", PART, (0, "drop-in", {"ignored-drop-in"})),
        ("conf.d/mine.toml", PART + "x = 1", (1, "drop-in", {"unknown-key"})),
        ("90-mine.toml", PART, (0, "drop-in", set())),
        ("mine.toml", PART, (1, "settings", {"missing-key", "maybe-drop-in"})),
        ("kvtierd.toml", PART, (1, "settings", {"missing-key"})),
    ],
)
def test_conf_check(tmp_path, name, text, expected):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / name).write_text(text)
    assert check(tmp_path / name) == expected


def test_sglang_follows_links(tmp_path):
    (tmp_path / "a").write_text('{"log_level": "info"}')
    (tmp_path / "b").symlink_to("a")
    assert check(tmp_path / "b") == (0, "sglang-meta", set())


@pytest.mark.slow
def test_a_memcache_file_needs_neither_settings_nor_plugins(tmp_path):
    (tmp_path / "a").write_text(LOCAL)
    code = "import sys, kvtierd.cli\ntry: kvtierd.cli.main()\nfinally: print(*sys.modules)"
    out = subprocess.check_output([sys.executable, "-c", code, "conf", "check", tmp_path / "a"], text=True)
    assert not {"kvtierd.settings.model", "kvtierd.plugins"} & set(out.split())
