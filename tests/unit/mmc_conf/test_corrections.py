"""Hints are followed literally: the file must then pass and mean what was meant."""

import json
import subprocess

import pytest

from kvtierd.memcache.conf_files import check_conf_file, detect_file_kind
from kvtierd.mmc_conf.files import check_content
from kvtierd.mmc_conf.parse import parse_conf

MEANT = {
    "meta": {
        "ock.mmc.meta_service_url": "tcp://10.0.0.7:5000",
        "ock.mmc.meta_service.metrics_url": "http://127.0.0.1:8001",
        "ock.mmc.log_path": "/data/" + "long" * 40,
        "ock.mmc.log_level": "warn",
        "ock.mmc.evict_threshold_high": "70",
        "ock.mmc.evict_threshold_low": "60",
        "ock.mmc.dynamic_config.enable": "false",
    },
    "local": {
        "ock.mmc.local_service.config_store_url": "tcp://10.0.0.7:6000",
        "ock.mmc.local_service.protocol": "device_rdma",
        "ock.mmc.local_service.dram.size": "64GB",
    },
}
STORAGE = {
    "meta_service_url": "tcp://10.0.0.7:5000",
    "protocol": "device_rdma",
    "dram_size": "64GB",
    "world_size": 16,
    "init_bm": True,
}


def check(text, kind):
    return check_content(text.encode(), "file", kind, "1.3.0")


def conf(kind, form="{} = {}"):
    return "".join(form.format(*entry) + "\n" for entry in MEANT[kind].items())


def follow(text, kind):
    lines, problems = text.split("\n"), check(text, kind)
    assert problems
    for problem in problems:
        if problem.replacement is not None:
            lines[problem.line - 1] = problem.hint.partition(": ")[2]
    assert check("\n".join(lines), kind) == ()
    return "\n".join(lines)


def entries(text):
    return {entry.key: entry.value for entry in parse_conf(text.encode()).entries}


@pytest.mark.parametrize("kind", MEANT)
@pytest.mark.parametrize(
    "form",
    ['{} = "{}"', "{} = \u201c{}\u201d", "{}\uff1d{}", "{}\xa0=\xa0{}", "{} = {}\u3000", "{}: {}", "{}\uff1a{}", "{} {}",
     "{} = '{}'  # why", "{} = {} \uff03 注释", "export {}={}", '"{}": "{}",', "\u200b{} = {}", "{} == {}"],
)  # fmt: skip
def test_mistyped_lines(kind, form):
    assert entries(follow(conf(kind, form), kind)) == MEANT[kind]


@pytest.mark.parametrize(
    ("kind", "right", "wrong"),
    [
        ("meta", "tcp://", ""),
        ("meta", "http:", "https:"),
        ("meta", ":", "\uff1a"),
        ("meta", "70", "\uff17\uff10%"),
        ("meta", "warn", "WARNING"),
        ("meta", "false", "off"),
        ("meta", "threshold", "treshold"),
        ("meta", "long\n", "long/logs/\n"),
        ("local", "64GB", '"64GiB" # each'),
        ("local", "device_rdma", "DEVICE_RDMA"),
        ("local", "local_service.config", "meta_service.config"),
    ],
)
def test_mistyped_values_and_keys(kind, right, wrong):
    assert entries(follow(conf(kind).replace(right, wrong), kind)) == MEANT[kind]


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize(
    ("right", "wrong"),
    [("true", "True"), ("true", '"True"'), ("true", "true,"), ('"', "'"), ('"', "\u201d"), (" ", "\xa0"), (",", "\uff0c"),
     (":", "\uff1a"), ("16", '"16"'), ("GB", "GiB"), ("rdma", "RDMA"), ("{", "// it's mine\n{"), ("}", "} # end"),
     ("dram_size", "dram-size")],
)  # fmt: skip
def test_mistyped_json(right, wrong, indent):
    assert (
        json.loads(follow(json.dumps(STORAGE, indent=indent).replace(right, wrong), "sglang-storage"))
        == STORAGE
    )


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("meta", 'ock.mmc.log_level = "loud"'),
        ("meta", "ock.mmc.log_level: info\nock.mmc.log_level = debug"),
        ("meta", 'ock.mmc.log_path = "/a #b"'),
        ("meta", "ock.mmc.zmq.private_key: s3cret"),
        ("sglang-meta", '{"zmq_private_key": "s3cret", "ha_enable": False}'),
        ("local", conf("local") + "ock.mmc.local_service.ssd.size = 1GB"),
    ],
)
def test_no_line_is_shown_that_fails_guesses_or_holds_a_secret(kind, text):
    problems = check(text, kind)
    assert {problem.replacement for problem in problems} == {None}
    assert "s3cret" not in repr(problems)


@pytest.mark.parametrize(
    ("encoding", "newline"),
    [("utf-8-sig", "\r\n"), ("utf-8", "\r")],
)
def test_conversion_commands_work(tmp_path, encoding, newline):
    text, file = conf("meta") + "ock.mmc.kv_events.model_name = 模型\n", tmp_path / "my file.txt"
    file.write_text(text, encoding, newline=newline)
    for problem in check_conf_file(file, detect_file_kind(file), "1.3.0"):
        subprocess.run(["/bin/sh", "-c", problem.hint.partition("convert it: ")[2]], check=True)
    assert max(tmp_path.iterdir()).read_bytes() == text.encode()


def test_the_suggested_port_is_free():
    text = "ock.mmc.meta_service_url = tcp://127.0.0.1:6001\nock.mmc.meta_service.metrics_url = http://127.0.0.1:"
    (problem,) = check(text + "6000", "meta")
    assert check(text + problem.hint.split()[-1], "meta") == ()
