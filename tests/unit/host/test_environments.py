"""Reading CANN's scripts with a real bash, and what stands in when that fails."""

import sys

import pytest

from kvtierd.errors import HostError
from kvtierd.host.software.environments import EnvironmentProber, cann_scripts, source_scripts
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import AscendInstall, Inventory
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.settings import Settings

TOOLS = Toolchain(python=sys.executable, run_meta_script="m", run_pool_script="p")
SETTINGS = Settings(engine=[{"name": "e", "plugin": "any", "devices": [0]}])
# Like the real ones they find their own place, talk, and leave an empty entry in a search path that was not set.
TOOLKIT = """
here=$(dirname "${BASH_SOURCE[0]}")
echo "setting up"
export ASCEND_HOME_PATH=$here ASCEND_OPP_PATH=$here/opp
export PATH=$here/bin:$PATH PYTHONPATH=$here/python:$PYTHONPATH LD_LIBRARY_PATH=$here/lib64:$LD_LIBRARY_PATH
export ARGUMENTS_OF_TOOLKIT="$*" LEAK=$OF_THE_OPERATOR
"""
COMPILER = "export PATH=$ASCEND_HOME_PATH/tools/bishengir/bin:$PATH"
ATB = "export ATB_HOME_PATH=/atb/cxx_abi_${1#--cxx_abi=}; export LD_LIBRARY_PATH=$ATB_HOME_PATH/lib:$LD_LIBRARY_PATH"


@pytest.fixture
def cann(tmp_path):
    home = tmp_path / "Ascend 1/cann"
    scripts = {
        home / "set_env.sh": TOOLKIT,
        home / "share/info/ascendnpu-ir/bin/set_env.sh": COMPILER,
        home.parent / "nnal/atb/set_env.sh": ATB,
    }
    for path, text in scripts.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text.replace("=$here", '="$here"'))
    return home


def asker(cann, settings=SETTINGS):
    ascend = AscendInstall(cann_home=str(cann))
    inventory = Inventory(hostname="h", memory_total_bytes=1, memory_available_bytes=1, ascend=ascend)
    return EnvironmentProber(HostView(), settings, TOOLS, inventory)


async def test_all_three_scripts_are_read_in_a_clean_shell(cann, tmp_path, monkeypatch):
    monkeypatch.setenv("OF_THE_OPERATOR", "x")
    (start,) = await asker(cann).probe_environments([], tmp_path)
    assert start.problem == ""
    assert start.cann_env == {
        "ASCEND_HOME_PATH": str(cann),
        "ASCEND_OPP_PATH": f"{cann}/opp",
        "ATB_HOME_PATH": "/atb/cxx_abi_1",
        "LD_LIBRARY_PATH": f"/atb/cxx_abi_1/lib:{cann}/lib64",
        "PATH": f"{cann}/tools/bishengir/bin:{cann}/bin",
        "PYTHONPATH": f"{cann}/python",
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "reason"), [("sleep 60", "no answer within"), ("exit 3", "exit 3"), ("", "ASCEND_OPP_PATH")]
)
async def test_the_last_answer_stands_in_for_a_script_that_fails(cann, tmp_path, script, reason):
    (first,) = await asker(cann).probe_environments([], tmp_path)
    (cann / "set_env.sh").write_text(script)
    seconds = 0.5 if "sleep" in script else 30
    (again,) = await asker(cann).probe_environments([], tmp_path, seconds)
    assert reason in again.problem
    assert again.cann_env == first.cann_env
    (fresh,) = await asker(cann).probe_environments([], tmp_path / "other", seconds)
    assert (fresh.cann_env, fresh.env) == ({}, first.env)


async def test_only_what_an_entrypoint_left_undone_is_read(cann):
    done = {"ASCEND_HOME_PATH": str(cann), "ASCEND_OPP_PATH": "/opp", "ATB_HOME_PATH": "/atb/cxx_abi_0"}
    run = asker(cann).make_runner(SETTINGS.engine[0], done)
    found = await source_scripts(run, cann_scripts(str(cann), done), 30)
    assert found == {"PATH": f"{cann}/tools/bishengir/bin"}


def test_the_toolkit_s_script_lay_beside_its_versions_until_cann_8_3():
    toolkit, _, atb = cann_scripts("/opt/hw/ascend-toolkit/latest", {})
    assert (toolkit, atb) == ("/opt/hw/ascend-toolkit/set_env.sh", "/opt/hw/nnal/atb/set_env.sh")


async def test_a_shell_that_ends_early_is_no_answer(cann):
    (cann / "set_env.sh").write_text("exit 0")
    with pytest.raises(HostError):
        await source_scripts(asker(cann).make_runner(SETTINGS.engine[0], {}), [f"{cann}/set_env.sh"], 30)


async def ask_with_cann_home(cann, home, cache):
    """Returns the environments of an engine without the setting, and of one with it."""
    chosen = {"name": "old", "plugin": "any", "devices": [1], "cann_home": str(home)}
    return await asker(cann, Settings(engine=[*SETTINGS.engine, chosen])).probe_environments([], cache)


@pytest.mark.slow
async def test_only_the_engine_with_a_cann_home_gets_that_toolkit(cann, tmp_path):
    home = tmp_path / "own/cann-8.5.1"
    home.mkdir(parents=True)
    (home / "set_env.sh").write_text(TOOLKIT)
    usual, chosen = await ask_with_cann_home(cann, f"{home}/", tmp_path)
    assert (usual,) == await asker(cann).probe_environments([], tmp_path)
    assert usual.full_key == ("", "", None, ())  # under which earlier releases have stored their answer
    assert chosen.cann_env["LD_LIBRARY_PATH"] == f"/atb/cxx_abi_1/lib:{home}/lib64"


@pytest.mark.parametrize(("written", "version"), [("", "latest"), ("8.1.RC1", "8.1.RC1")])
async def test_a_version_is_chosen_although_its_script_names_latest(cann, tmp_path, written, version):
    toolkit = tmp_path / "ascend-toolkit"
    (toolkit / version).mkdir(parents=True)
    (toolkit / "set_env.sh").write_text(TOOLKIT.replace("=$here", "=$here/latest"))
    _, chosen = await ask_with_cann_home(cann, toolkit / written, tmp_path)
    assert chosen.cann_env["ASCEND_OPP_PATH"] == f"{toolkit}/{version}/opp"


async def test_a_missing_cann_home_is_reported_and_not_replaced(cann, tmp_path):
    _, chosen = await ask_with_cann_home(cann, tmp_path / "none", tmp_path)
    assert "correct cann_home" in chosen.problem
    assert chosen.cann_env == {}
