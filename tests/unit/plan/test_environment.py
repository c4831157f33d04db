"""The environment, home and working directory of units, from what the host or the image answered."""

import pytest

from kvtierd.host.software.interpreters import probe_interpreter
from kvtierd.host.view import HostView
from kvtierd.plan.engine import EngineLaunch, EngineProfile
from kvtierd.plan.inventory import AscendInstall, MemcacheInstall, StartEnvironment
from kvtierd.plan.runner.toolchain import UNIT_PATH
from tests.support.plan_lab import GIB, FakeDriver, configured, engine, host, plan

HOME = "/var/lib/kvtierd/homes/kvtier-engine-e"
CANN = {"ASCEND_OPP_PATH": "/cann/opp", "ATB_X": "1", "PATH": "/cann/bin", "LD_LIBRARY_PATH": "/cann/lib"}
ON_HOST = StartEnvironment(env={"HOME": "/root"}, cann_env=CANN, names=("data", "usr"))
IMAGE = StartEnvironment(
    image="img:1",
    python="python3",
    env={**CANN, "HOME": "/root", "PATH": "/cann/bin:/image/bin:/usr/bin", "CUSTOM_PATH": "/image/ops"},
    names=("templates",),
    install=MemcacheInstall(
        runtime="wheel", python="/image/bin/python3", memcache_version="1.3.0",
        library_dirs=("/image/memcache/lib",), packages={"fake-engine": "0.23.0"},
    ),
)  # fmt: skip
BOXED = {"runner": "docker", "image": "img:1"}


class Plain(FakeDriver):
    """A third party's driver that knows nothing of CANN."""

    def launch(self, context):
        self.contexts.append(context)
        return EngineLaunch(argv=("engine", *context.args.values()), env={"PATH": "/usr/bin", **context.env})


def planned(start, *, meta=None, pool=None, profiles=(), driver=None, **fields):
    boxed = {**BOXED, "mounts": start.mounts} if start.image else {}
    settings = configured(
        pool=pool or {"dram": 256 * GIB}, meta=boxed | (meta or {}), engine=[engine(**boxed, **fields)]
    )
    return plan(
        settings, host("a2-2cards", environments=(start,), engines=profiles), {"fake": driver or Plain()}
    )


def env_of(unit):
    """The variables of the unit's program, also in a container."""
    inside = (word.removeprefix("--env=").split("=", 1) for word in unit.argv if word.startswith("--env="))
    return unit.env | dict(inside)


def engine_env(start, **fields):
    return env_of(planned(start, **fields).unit("kvtier-engine-e"))


def said(made, code):
    return " ".join(note.message for note in made.notes if note.code == code)


@pytest.mark.parametrize("unit_id", ["kvtier-engine-e", "kvtier-pool-0"])
@pytest.mark.parametrize("start", [ON_HOST, IMAGE.model_copy(update={"env": {}, "cann_env": CANN})])
def test_every_unit_with_a_card_gets_what_the_scripts_export(start, unit_id):
    env = env_of(planned(start, pool={"dram": 256 * GIB, "placement": "standalone"}).unit(unit_id))
    assert (env["ASCEND_OPP_PATH"], env["ATB_X"]) == ("/cann/opp", "1")
    assert {"/cann/lib", "/usr/local/Ascend/driver/lib64/driver"} <= set(env["LD_LIBRARY_PATH"].split(":"))
    assert "/cann/bin" in env["PATH"].split(":")


def test_the_interpreter_s_programs_come_first_and_the_system_s_last():
    path = engine_env(ON_HOST, python="/venv/bin/python")["PATH"].split(":")
    assert path[:2] == ["/venv/bin", "/cann/bin"]
    assert set(path[2:]) <= set(UNIT_PATH.split(":"))


def test_an_inventory_without_answers_gets_the_usual_paths():
    env = (
        plan(configured(engine=[engine()]), host("a2-2cards"), {"fake": Plain()}).unit("kvtier-engine-e").env
    )
    assert env["ASCEND_OPP_PATH"] == f"{env['ASCEND_HOME_PATH']}/opp"
    assert f"{env['ATB_HOME_PATH']}/lib" in env["LD_LIBRARY_PATH"].split(":")


def test_a_host_or_an_image_without_cann_is_named():
    bare = plan(configured(engine=[engine()]), host("a2-2cards", ascend=AscendInstall()))
    assert "this host" in said(bare, "engine.cann-unknown")
    assert "img:1" in said(planned(IMAGE.model_copy(update={"env": {}})), "engine.cann-unknown")
    assert not said(planned(IMAGE), "engine.cann-unknown")


def test_an_entrypoint_s_cann_is_not_overwritten_and_the_image_s_wheel_is_found():
    env = engine_env(IMAGE, driver=FakeDriver())
    assert not [name for name in env if name.startswith(("ASCEND_HOME", "ASCEND_OPP", "ATB"))]
    assert env["LD_LIBRARY_PATH"].startswith("/image/memcache/lib:")


def test_references_in_search_paths_are_expanded_as_by_a_shell():
    written = {
        "LD_LIBRARY_PATH": "/first:${LD_LIBRARY_PATH:-}:$ORIGIN/../last",
        "PYTHONPATH": "$HOME/src:${ASCEND_OPP_PATH}/py:$NOWHERE/py",
        "CUSTOM_PATH": "/ops:$CUSTOM_PATH",
        "PROMPT": "costs $PATH",
    }
    made = planned(ON_HOST, env=written)
    env, plain = made.unit("kvtier-engine-e").env, engine_env(ON_HOST)
    assert env["LD_LIBRARY_PATH"] == f"/first:{plain['LD_LIBRARY_PATH']}:$ORIGIN/../last"
    assert (env["PYTHONPATH"], env["CUSTOM_PATH"]) == ("/root/src:/cann/opp/py", "/ops")
    assert env["PROMPT"] == "costs $PATH"
    assert "$NOWHERE/py in PYTHONPATH, $CUSTOM_PATH in CUSTOM_PATH" in said(made, "engine.env-unknown")


def test_in_a_container_a_reference_means_the_image_s_value():
    env = engine_env(IMAGE, env={"CUSTOM_PATH": "/ops:$CUSTOM_PATH", "PATH": "$PATH:/tools"})
    assert env["CUSTOM_PATH"] == "/ops:/image/ops"
    assert env["PATH"].index("/cann/bin") < env["PATH"].index("/tools")


def test_an_image_tells_interpreter_and_versions():
    driver = Plain()
    made = planned(IMAGE, driver=driver)
    assert (made.refusals, made.memcache_version) == ((), "1.3.0")
    assert (driver.contexts[0].python, driver.contexts[0].version) == ("/image/bin/python3", "0.23.0")


def test_a_written_version_chooses_the_keys_and_is_named_if_the_image_has_another():
    made = planned(IMAGE, meta={"version": "1.2.1"}, version="0.13.0")
    assert made.memcache_version == "1.3.0"
    assert any("mmc-meta.conf for MemCache 1.2.1" in file.content for file in made.files)
    assert "1.3.0" in said(made, "memcache.version-differs")
    assert "0.23.0" in said(made, "engine.version-differs")
    same = planned(IMAGE, meta={"version": "1.3"}, version="0.23.0")
    assert not [note for note in same.notes if note.code.endswith("version-differs")]


def test_a_failed_query_is_named_and_changes_no_unit():
    failed = EngineProfile(package="fake-engine", place="img:1", problem="ImportError: no torch_npu")
    made = planned(IMAGE.model_copy(update={"problem": "dockerd hangs"}), profiles=(failed,))
    assert (made.units, made.refusals) == (planned(IMAGE).units, ())
    assert said(made, "plan.not-asked").count("dockerd hangs") == 1
    assert "no torch_npu" in said(made, "engine.not-asked")


def test_an_image_that_never_answered_needs_a_written_version():
    (refusal,) = planned(StartEnvironment(image="img:1", python="python3", problem="dockerd hangs")).refusals
    assert refusal.code == "memcache.image-version"
    assert "dockerd hangs" in refusal.message


@pytest.mark.parametrize("name", ["engine-e", "pool-0", "meta-main"])
def test_units_run_in_a_home_of_their_own(name):
    pool, home = {"dram": 256 * GIB, "placement": "standalone"}, f"/var/lib/kvtierd/homes/kvtier-{name}"
    unit = planned(ON_HOST, pool=pool).unit(f"kvtier-{name}")
    assert (unit.cwd, unit.env["HOME"], unit.env["PYTHONUSERBASE"]) == (home, home, "/root/.local")
    boxed = planned(IMAGE, pool=pool).unit(f"kvtier-{name}")
    assert env_of(boxed)["HOME"] == home
    assert f"{home}:{home}" in boxed.argv
    assert f"--workdir={home}" in boxed.argv
    assert (boxed.cwd, boxed.env.get("HOME")) == ("/", None), "docker's client reads nothing from there"


def test_weights_from_a_hub_stay_where_they_were():
    env = engine_env(IMAGE.model_copy(update={"mounts": ("/data/weights:/root/.cache",)}))
    assert (env["HOME"], env["HF_HOME"]) == (HOME, "/root/.cache/huggingface")
    assert env["MODELSCOPE_CACHE"] == "/root/.cache/modelscope/hub"
    assert engine_env(ON_HOST, env={"HF_HOME": "/hf"})["HF_HOME"] == "/hf"
    assert "HF_HOME" not in engine_env(ON_HOST, env={"XDG_CACHE_HOME": "/cache"})
    assert "HF_HOME" not in engine_env(IMAGE.model_copy(update={"env": {"HF_HOME": "/baked"}}))


@pytest.mark.parametrize(
    "change",
    [{"mounts": ("/a:/root",)}, {"mounts": ("/a:/root/ascend/log",)}, {"mounts": ("/a:/root/.aws:ro",)}, {"as_root": False}],
)  # fmt: skip
def test_a_container_keeps_a_home_that_it_needs(change):
    assert "HOME" not in engine_env(IMAGE.model_copy(update=change))


def test_the_operator_s_home_wins():
    env = engine_env(ON_HOST, env={"HOME": "/mine"})
    assert env["HOME"] == "/mine"
    assert "HF_HOME" not in env


@pytest.mark.parametrize(
    ("word", "cwd"),
    [("data/m", "/"), ("--template=./t.jinja", "/"), ("Qwen/Qwen3", HOME), ("/data/m", HOME), ("data", HOME)],
)
def test_a_relative_path_keeps_its_meaning(word, cwd):
    made = planned(ON_HOST, args={"a": word})
    assert made.unit("kvtier-engine-e").cwd == cwd
    assert bool(said(made, "engine.relative-path")) == (cwd == "/")


def test_an_empty_entry_of_an_image_s_python_path_is_dropped():
    start = IMAGE.model_copy(update={"env": {**CANN, "PYTHONPATH": "/cann/python:"}})
    assert engine_env(start)["PYTHONPATH"] == "/cann/python"


def test_an_image_without_the_engine_is_named():
    start = IMAGE.model_copy(update={"install": IMAGE.install.model_copy(update={"packages": {}})})
    assert "img:1 does not have fake-engine" in said(planned(start), "engine.not-asked")


async def test_a_slow_interpreter_is_not_taken_for_one_without_memcache(tmp_path):
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\nsleep 60\n")
    python.chmod(0o755)
    install = await probe_interpreter(HostView(), str(python), timeout_seconds=0.1)
    made = plan(configured(engine=[engine()]), host("a2-2cards", memcache=(install,)))
    (refusal,) = made.refusals
    assert "not known whether" in refusal.message
    assert "pip" not in refusal.hint
    assert "no answer" in said(made, "engine.not-asked")


def test_a_driver_learns_the_memcache_of_the_engine_s_image():
    driver = Plain()
    planned(IMAGE, driver=driver)
    context = driver.contexts[-1]
    assert context.inventory.install_in(context.python) == IMAGE.install


def test_an_engine_with_a_cann_home_gets_no_path_of_the_hosts_cann():
    env = engine_env(ON_HOST, cann_home="/opt/cann-8.5.1")
    assert env["ASCEND_OPP_PATH"] == "/opt/cann-8.5.1/opp"
    assert "/cann/lib" not in env["LD_LIBRARY_PATH"]


def test_a_container_has_no_cann_home():
    with pytest.raises(ValueError, match="cann_home is for engines on the host"):
        planned(IMAGE, cann_home="/opt/cann-8.5.1")
