"""The differences between two sets of settings."""

import pytest

from kvtierd.settings import Settings
from kvtierd.settings.difference import diff_setting_values, diff_settings, difference_lines, setting_values

CHAT = {"name": "chat", "plugin": "refengine"}


def settings(**tables):
    return Settings.model_validate({"engine": [CHAT]} | tables)


def with_engine(**keys):
    return settings(engine=[CHAT | keys])


def lines(old, new):
    return difference_lines(diff_settings(old, new))


@pytest.mark.parametrize(
    ("old", "new", "line"),
    [
        ({"model": "/a"}, {"model": "/b"}, 'model: "/a" -> "/b"'),
        ({}, {"env": {"PYTHONMALLOC": "jemalloc"}}, 'env.PYTHONMALLOC: (not set) -> "jemalloc"'),
        ({"args": {"max-model-len": 8}}, {}, "args.max-model-len: 8 -> (not set)"),
        ({"args": {"x": 1}}, {"args": {"x": True}}, "args.x: 1 -> true"),
        ({}, {"nice": 5}, "nice: 0 -> 5"),
        ({"l2": "1GiB"}, {"l2": "1025MiB"}, 'l2: "1GiB" -> "1025MiB"'),
        ({}, {"idle_probe": "5m"}, 'idle_probe: "20s" -> "300s"'),
        ({}, {"devices": [0, 1]}, "devices: [] -> [0, 1]"),
    ],
)
def test_a_changed_setting_is_named_with_both_values(old, new, line):
    assert lines(with_engine(**old), with_engine(**new)) == [f"engine.chat.{line}"]


def test_another_spelling_or_a_written_default_is_no_difference():
    assert not diff_settings(with_engine(l2="1GiB"), with_engine(l2="1024MiB", nice=0))


def test_a_new_engine_is_listed_without_its_defaults():
    assert lines(settings(), settings(engine=[CHAT | {"name": "code"}, CHAT])) == [
        'engine: ["chat"] -> ["code", "chat"]',
        'engine.code.plugin: (not set) -> "refengine"',
    ]


def test_new_tables_are_differences():
    assert lines(settings(), settings(gateway={}, pool={"dram": "1GiB"})) == [
        "gateway: (not set) -> (set)",
        'pool.dram: (not set) -> "1GiB"',
    ]


@pytest.mark.parametrize(
    "holding",
    [
        lambda secret: {"env": {"HF_TOKEN": secret}},
        lambda secret: {"env": {"HF_TOKEN": secret, "COPY": secret}},
        lambda secret: {"env": {"HTTPS_PROXY": f"http://me:{secret}@proxy"}},
        lambda secret: {"args": {"api-key": [secret]}},
        lambda secret: {"args": {"openai-key": secret}},
        lambda secret: {"args": {"loader": {"s3": {"password": secret}}}},
        lambda secret: {"runner": "docker", "image": "i", "docker_args": ["-e", f"DB_PASS={secret}"]},
    ],
)
def test_a_changed_secret_is_named_but_not_shown(holding):
    found = lines(with_engine(**holding("hunter-one")), with_engine(**holding("hunter-two")))
    assert found[0].endswith("(the masked part differs)")
    assert "hunter" not in str(found)


def test_a_setting_that_an_earlier_version_lacked_is_no_difference():
    earlier = setting_values(settings())
    del earlier["engine.chat.nice"]
    assert not diff_setting_values(earlier, setting_values(settings()))
