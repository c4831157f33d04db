"""An imported engine keeps its CANN toolkit, or a note names the one that is lost."""

import os

import pytest

from kvtierd.plan.environment import usual_cann_env
from kvtierd.settings import Settings
from kvtierd.tools.importing.rights import sanitize_for_inventory
from tests.support.imports import import_running, run_import, write_file

pytestmark = pytest.mark.slow

OWN = "/opt/hw/cann-8.5.1"
SOURCE = f"source {OWN}/set_env.sh"
SERVE = "vllm serve /m"
NEWEST = "/usr/local/Ascend/ascend-toolkit/latest"  # in the inventory


@pytest.mark.parametrize(
    ("text", "home"),
    [
        (f"{SOURCE}\n{SERVE}", OWN),
        (f"cd {OWN} && . ./set_env.sh\n{SERVE}", OWN),
        (f"[ -d {OWN} ] && {SOURCE}\n{SERVE}", OWN),
        (f". /a/cann/set_env.sh; {SOURCE}; bash -c '{SERVE}'", OWN),
        (f". /a/ascend-toolkit/set_env.sh; {SERVE}", "/a/ascend-toolkit/latest"),
        (f". /a/ascend-toolkit/8.1.RC1/bin/setenv.bash; {SERVE}", "/a/ascend-toolkit/8.1.RC1"),
        (f"[Service]\nExecStart=/bin/bash -c '{SOURCE} && exec {SERVE}'", OWN),
        (f"[Service]\nEnvironment=ASCEND_HOME_PATH={OWN}\nExecStart={SERVE}", OWN),
        (f". /usr/local/Ascend/ascend-toolkit/set_env.sh; {SERVE}", None),
        (f"({SOURCE}; make); {SERVE}", None),
        (f"{SOURCE}; docker run i {SERVE}", None),
    ],
)
def test_the_toolkit_of_a_file(tmp_path, text, home):
    output = run_import(write_file(tmp_path / "start", text))
    assert output.engine.get("cann_home") == home
    assert ("CANN" in output.notes) == (home is not None)


@pytest.mark.parametrize(
    ("text", "named"),
    [
        (f"if [ -d /a ]; then . /a/cann/set_env.sh; else {SOURCE}; fi; {SERVE}", f"/a/cann or {OWN}"),
        (f". /opt/$TEAM/cann/set_env.sh; {SERVE}", "/opt/$TEAM/cann"),
        (f". /opt/cann-helpers/set_env.sh; {SERVE}", "/opt/cann-helpers"),
        (f". /opt/nnal/atb/set_env.sh; {SERVE}", "/opt/nnal/atb"),
        (f"docker run i bash -c '{SOURCE}; {SERVE}'", OWN),
    ],
)
def test_one_that_cannot_be_kept_is_named(tmp_path, text, named):
    output = run_import(write_file(tmp_path / "start", text))
    assert "cann_home" not in output.engine
    assert named in output.notes


@pytest.mark.parametrize(("home", "setting"), [(OWN, OWN), (NEWEST, None)])
def test_the_setting_replaces_the_variables_of_a_process(tmp_path, monkeypatch, home, setting):
    command = (tmp_path / "vllm", ["serve", "/m"], usual_cann_env(home, "aarch64"))
    engine = import_running(monkeypatch, command).engine
    assert (engine.get("cann_home"), engine.get("env")) == (setting, None)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(("mode", "is_asked"), [(0o644, True), (0o666, False)])
def test_root_does_not_run_a_toolkit_that_others_can_change(tmp_path, mode, is_asked):
    write_file(tmp_path / "cann/set_env.sh", "").chmod(mode)
    settings = Settings(engine=[{"name": "e", "plugin": "any", "cann_home": f"{tmp_path}/cann"}])
    assert bool(sanitize_for_inventory(settings).engine[0].cann_home) == is_asked
