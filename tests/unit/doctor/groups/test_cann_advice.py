"""Following the advice of ascend.home-path makes the check pass."""

import asyncio
import shutil
import tomllib

import pytest

from kvtierd.doctor.context import build_context
from kvtierd.doctor.groups.ascend import INSTALL_CANN, check_ascend_home_path
from kvtierd.plugins import load_plugins
from tests.unit.doctor.fake_host import written
from tests.unit.doctor.hosts import HOSTS

SETTINGS = tomllib.loads((HOSTS / "a2-openeuler.toml").read_text())["settings"]


@pytest.fixture
def root(tmp_path):
    return shutil.copytree(HOSTS / "a2-openeuler", tmp_path / "host", symlinks=True)


def check(root, settings=SETTINGS):
    file = root / "kvtierd.toml"
    file.write_text(settings)
    context = build_context(load_plugins(), root=root, settings_file=file, machine="aarch64")
    assert not context.settings_problems
    return asyncio.run(check_ascend_home_path(context))


@pytest.mark.slow
def test_without_cann_the_advice_is_to_install_link_or_use_containers(root):
    for info in list(root.rglob("ascend_toolkit_install.info")):
        info.unlink()
    outcome = check(root)
    assert (outcome.severity, outcome.fix) == ("fail", INSTALL_CANN)

    docker = 'runner = "docker"\nimage = "ascend"\n'
    in_containers = SETTINGS.replace("[meta]\n", f'[meta]\n{docker}version = "1.2.0"\n')
    assert check(root, in_containers.replace("[[engine]]\n", f"[[engine]]\n{docker}")).severity == "ok"

    written(root, {"/opt/cann/aarch64-linux/ascend_toolkit_install.info": "version=8.5.0\n"})
    (root / "usr/local/Ascend/cann").symlink_to("../../../opt/cann")
    assert check(root)[:2] == ("ok", "/usr/local/Ascend/cann")


@pytest.mark.slow
def test_with_cann_the_advice_is_to_remove_a_stale_override(root):
    outcome = check(root, SETTINGS + '\n[engine.env]\nASCEND_HOME_PATH = "/gone"\n')
    assert outcome.severity == "fail"
    assert INSTALL_CANN not in outcome.fix
    after = check(root)
    assert after.severity == "ok"
    assert after.found in outcome.fix
