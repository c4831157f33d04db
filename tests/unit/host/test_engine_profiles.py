"""Asking engines: the reference engine is a real one that reads its arguments with argparse."""

import hashlib
import os
import sys

import pytest

from kvtierd.host.ask_engine import scan_json_option_keys
from kvtierd.host.software.engine_profiles import Installation, ask_engines
from kvtierd.host.view import SystemRunner
from kvtierd.plan.engine_profile import ProfileSource

SOURCE = ProfileSource(
    start=("-m", "kvtierd_refengine.server"), tables={"l3": "kvtierd_refengine/l3attach.py"}
)


class Counting:
    calls = 0

    async def __call__(self, command, seconds):
        self.calls += 1
        return await SystemRunner().run(command, timeout_seconds=seconds)


def installed(source=SOURCE, **fields):
    return Installation("kvtierd-refengine", "0.1.0", sys.executable, source, Counting(), **fields)


@pytest.mark.slow
async def test_an_engine_names_its_options_and_is_asked_once(tmp_path):
    engine = installed()
    (profile,) = await ask_engines([engine], tmp_path)
    assert (profile.package, profile.place, profile.problem) == ("kvtierd-refengine", sys.executable, "")
    assert profile.option("port").accepts == ("word",)
    assert profile.option("l3").choices or profile.option("l3").accepts
    assert profile.tables["l3"].keys
    assert await ask_engines([engine], tmp_path) == (profile,)
    assert engine.run.calls == 1


@pytest.mark.slow
async def test_one_that_cannot_be_asked_says_why_and_is_asked_again(tmp_path):
    cases = {
        ("-m", "no_such_module"): "No module named",
        ("no-such-program",): "No such file",
        ("-m", "this"): "argparse",
    }
    for start, why in cases.items():
        broken = installed(ProfileSource(start=start))
        for _ in range(2):
            (profile,) = await ask_engines([broken], tmp_path)
            assert not profile.options
            assert why in profile.problem
        assert broken.run.calls == 2


async def test_who_asks_often_leaves_one_that_failed_alone_for_a_while(tmp_path, monkeypatch):
    failed = {}
    broken = installed(ProfileSource(start=("-m", "no_such_module")))
    for _ in range(3):
        (profile,) = await ask_engines([broken], tmp_path, failed=failed)
        assert "No module named" in profile.problem
    assert broken.run.calls == 1
    monkeypatch.setattr("kvtierd.host.software.engine_profiles.ASK_AGAIN_SECONDS", 0.0)
    await ask_engines([broken], tmp_path, failed=failed)
    assert broken.run.calls == 2


@pytest.mark.slow
async def test_an_image_is_asked_again_when_its_tag_names_another(tmp_path):
    images = [installed(image="engine:1", image_id=image_id) for image_id in ("a", "a", "b")]
    for image in images:
        (profile,) = await ask_engines([image], tmp_path)
        assert (profile.place, profile.has("port")) == ("engine:1", True)
    assert [image.run.calls for image in images] == [1, 0, 1]


@pytest.mark.slow
async def test_without_docker_the_daemon_s_answer_stands_in(tmp_path, monkeypatch):
    monkeypatch.setattr("kvtierd.host.software.environments.SERVICE_CACHE", tmp_path)
    away = installed(image="engine:1", image_id="a", unreachable=True)
    (unknown,) = await ask_engines([away], tmp_path / "own")
    assert "cannot be run" in unknown.problem
    of_daemon = await ask_engines([installed(image="engine:1", image_id="a")], tmp_path)
    assert await ask_engines([away], tmp_path / "own") == of_daemon
    assert away.run.calls == 0


@pytest.mark.slow
async def test_fingerprints_follow_an_edit_and_new_overlays(tmp_path):
    code = tmp_path / "engine" / "server.py"
    code.parent.mkdir()
    code.write_text("import argparse; argparse.ArgumentParser().parse_args()")
    source = ProfileSource(start=("-m", "engine.server"), files=("engine/server.py", "engine/gone.py"))
    counting = Counting()

    async def run(command, seconds):
        return await counting(["env", f"PYTHONPATH={tmp_path}", *command], seconds)

    async def queries_after_asking(**fields):
        (profile,) = await ask_engines(
            [Installation("engine", "1", sys.executable, source, run, **fields)], tmp_path
        )
        digest = hashlib.sha256(code.read_bytes()).hexdigest()
        assert profile.fingerprints == {"engine/server.py": digest, "engine/gone.py": ""}
        return counting.calls

    assert [await queries_after_asking(), await queries_after_asking()] == [1, 1]
    code.write_text(code.read_text() + "  # patched")
    os.utime(code, (1, 1))
    assert await queries_after_asking() == 2
    assert await queries_after_asking(overlays=("/patch:/engine",)) == 3


def test_a_key_that_is_read_through_a_helper_is_found(tmp_path, monkeypatch):
    (tmp_path / "some_engine").mkdir()
    source = (
        'a = read(extra_config, "helped", 1)\nb = getattr(model_config, "attribute")\nlog(level, "text")\n'
    )
    (tmp_path / "some_engine" / "options.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    assert scan_json_option_keys("some_engine/options.py")["keys"] == ["helped"]
