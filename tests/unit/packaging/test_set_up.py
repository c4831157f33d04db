"""``make setup`` looks before it installs, and mends its environment.

make, the shell scripts, the compiler and the environments are real. pip and uv take notes instead of installing.
"""

import copy
import fcntl
import os
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.mentions import InOrder, Mentions

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
VERSION = (ROOT / ".python-version").read_text().strip()
TOOLS = "as cat cmp cp dirname flock head ld ls make mkdir mktemp printf realpath rm stat tail touch xargs"
REAL_PYTHON = os.path.realpath(sys._base_executable)
COMPILER = shutil.which("cc") or shutil.which("gcc")

# The machine's python3. An environment that it makes has the pip and the uv below.
MACHINES_PYTHON = """
import pathlib, sys, venv
arguments = sys.argv[1:]
if arguments[:3] == ["-I", "-m", "venv"]:
    directory = pathlib.Path(arguments[3])
    venv.create(directory, symlinks=True)
    (packages,) = directory.glob("lib/*/site-packages")
    (packages / "pip.py").write_text({pip!r})
    (directory / "bin/uv").write_text({uv!r})
    (directory / "bin/uv").chmod(0o755)
else:
    {change}
    exec(arguments[-1])
"""
UV = f"""#!{REAL_PYTHON} -IS
import os, pathlib, sys, venv
if sys.argv[1] == "python":
    print(sys.executable)
elif sys.argv[1] == "venv":
    venv.create(sys.argv[-1], symlinks=True)
    (packages,) = pathlib.Path(sys.argv[-1]).glob("lib/*/site-packages")
    (packages / "kvtierd/memcache").mkdir(parents=True)
    program = "import sys, venv; venv.create(sys.prefix + '/memcache', symlinks=True, clear=True)"
    (packages / "kvtierd/memcache/install.py").write_text(program)
else:
    with open("pip.log", "a") as log:
        print("uv", *sys.argv[1:], file=log)
    sys.exit(os.environ.get("UV_ERROR"))
"""
PIP = """
import os, sys
if __name__ == "__main__" and sys.argv[1] != "config":
    with open("pip.log", "a") as log:
        print(*sys.argv[1:], file=log)
    if "packaging/uv.txt" in sys.argv and "NO_UV" in os.environ:
        sys.exit("No matching distribution found for uv")
"""
WITHOUT_ENSUREPIP = "sys.modules['ensurepip'] = None"


class Machine:
    """A checkout and a PATH, both with a space in their names. At first there is a compiler, but no Python."""

    def __init__(self, home):
        if COMPILER is None:
            pytest.skip("neither cc nor gcc is installed")
        self.home = home
        self.environment = {"HOME": str(home), "PATH": f"{home}/the bin:{home}/later"}
        self.checkout = home / "a checkout"
        plugins = ROOT.glob("plugins/*/pyproject.toml")
        names = ("Makefile", ".python-version", "pyproject.toml", "requirements.lock", "packaging/uv.txt")
        names += ("kvtierd/base/installer.py", "kvtierd/memcache/requirements.lock")
        for file in (*(ROOT / name for name in names), *plugins, *ROOT.glob("packaging/*.sh")):
            target = self.checkout / file.relative_to(ROOT)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, target)
        self.add_compiler()
        for tool in TOOLS.split():
            (home / "the bin" / tool).symlink_to(shutil.which(tool))

    @property
    def venv(self):
        return self.checkout / ".venv"

    def add_program(self, name, script):
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
        return path

    def add_compiler(self, options=""):
        path = shlex.quote(os.environ["PATH"])
        return self.add_program("the bin/cc", f'PATH={path} exec "{COMPILER}" {options} "$@"')

    def add_python(self, change=""):
        code = MACHINES_PYTHON.format(pip=PIP, uv=UV, change=change)
        return self.add_program("the bin/python3", f'exec {shlex.join([REAL_PYTHON, "-ISc", code])} "$@"')

    def start(self, *variables):
        return subprocess.Popen(
            ["make", "--silent", "setup", *variables],
            cwd=self.checkout,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def set_up(self, *variables, status=0):
        make = self.start(*variables)
        output, _ = make.communicate()
        assert make.returncode == status, output
        return output

    def refusal(self, *variables):
        """What a set-up says that fails without adding or removing any file."""
        before = set(self.home.rglob("*"))
        output = self.set_up(*variables, status=2)
        assert set(self.home.rglob("*")) == before
        return output


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.fixture(scope="module")
def snapshot(tmp_path_factory):
    """A machine that is set up, and a backup of its home."""
    machine = Machine(tmp_path_factory.mktemp("home"))
    machine.add_python()
    machine.set_up()
    (machine.venv / "lib/old").touch()
    backup = shutil.copytree(machine.home, tmp_path_factory.mktemp("backup") / "home", symlinks=True)
    return machine, backup


@pytest.fixture
def ready(snapshot):
    """A machine that is set up. The file ``lib/old`` shows whether its environment was kept."""
    machine, backup = snapshot
    shutil.rmtree(machine.home)
    shutil.copytree(backup, machine.home, symlinks=True)  # an environment works only where it was made
    return copy.copy(machine)


@pytest.mark.parametrize("page", ["README.md", "CONTRIBUTING.md", "docs/install.md"])
def test_the_manual_names_the_required_python(page):
    assert f"Python {VERSION}" in (ROOT / page).read_text()


def test_the_checkout_is_set_up_with_the_oldest_python_that_kvtierd_takes():
    assert PROJECT["requires-python"] == f">={VERSION}"


def test_uv_is_installed_first_and_finds_the_python(machine):
    machine.add_python()
    assert machine.set_up() == InOrder(
        "uv", f"with {REAL_PYTHON}", "the libraries", "its plugins", "Compiling"
    )
    assert (machine.checkout / "pip.log").read_text() == InOrder(
        "--require-hashes -r packaging/uv.txt",
        "uv pip install",
        "--no-deps --require-hashes -r requirements.lock",
        "--editable=.",
        "--editable=plugins/kvtierd-refengine",
    )


@pytest.mark.parametrize("change", [WITHOUT_ENSUREPIP, "sys.version_info = (3, 7)"])
def test_a_python3_that_cannot_install_uv_gets_advice_that_helps(machine, change):
    machine.add_python(change)
    assert machine.refusal() == Mentions("micromamba", "apt install python3-venv")
    machine.add_python()
    machine.set_up()


def test_without_its_module_venv_micromamba_makes_the_environment_for_uv(machine):
    working = machine.add_python().rename(machine.home / "working")
    machine.add_python(WITHOUT_ENSUREPIP)
    machine.add_program("the bin/micromamba", f'exec "{working}" -I -m venv "$5"')
    machine.set_up()


def test_nothing_is_fetched_while_the_compiler_lacks_its_headers(machine):
    machine.add_python()
    machine.add_compiler("-nostdinc")
    assert machine.refusal() == Mentions("errno.h", "libc6-dev")


def test_cc_chooses_the_compiler(machine):
    machine.add_python()
    assert machine.refusal("CC=no-such-cc") == Mentions("no-such-cc", "unset")
    machine.set_up(f"CC='{machine.add_compiler()}' -O1")


def test_a_good_environment_is_left_alone(ready):
    assert ready.set_up() == ""
    assert ready.set_up(f"PYTHON={REAL_PYTHON}") == ""
    assert f"is not Python {VERSION}" in ready.refusal("PYTHON=no-such-python")


def test_new_requirements_go_into_the_same_environment_even_after_a_failure(ready):
    os.utime(ready.venv / ".ready", (1, 1))
    ready.set_up("UV_ERROR=no network", status=2)
    assert "Installing the libraries" in ready.set_up()
    assert (ready.venv / "lib/old").exists()


def without_memcache(machine):
    shutil.rmtree(machine.venv / "memcache")


def without_interpreter(machine):
    (machine.venv / "bin/python").unlink()
    (machine.venv / "bin/python").symlink_to(machine.home / "gone")


def of_another_python(machine):
    without_interpreter(machine)
    machine.add_program("gone", "echo Python 3.11.2")


def moved(machine):
    machine.checkout = machine.checkout.rename(machine.home / "moved")


def copied(machine):
    machine.checkout = shutil.copytree(machine.checkout, machine.home / "copy", symlinks=True)


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (without_memcache, "is missing"),
        (without_interpreter, "is missing"),
        (of_another_python, f"is not {VERSION}"),
        (moved, "another place"),
        (copied, "another place"),
    ],
)
def test_an_unusable_environment_is_made_again(ready, spoil, reason):
    spoil(ready)
    assert ready.set_up() == InOrder("made again", reason, "Installing")
    assert not (ready.venv / "lib/old").exists()
    assert ready.set_up() == ""


def test_naming_another_python_makes_it_again(ready):
    other = ready.add_program("an other/python", f'[ "$1" = -V ] && echo Python {VERSION}.0 || echo "$0"')
    assert ready.set_up(f"PYTHON={other}") == InOrder("made again", f"with {other}")


def test_a_mirror_without_uv_is_told_what_it_needs(machine):
    machine.add_python()
    assert machine.set_up("NO_UV=1", status=2) == InOrder("No matching distribution", "packaging/uv.txt")
    machine.set_up()


def test_a_first_installation_that_failed_begins_anew(machine):
    machine.add_python()
    assert "no network" in machine.set_up("UV_ERROR=no network", status=2)
    assert "made again" in machine.set_up()


def test_a_directory_that_is_no_environment_is_not_touched(machine):
    machine.add_python()
    machine.add_program(machine.venv / "bin/precious", "")
    assert "not a virtual environment" in machine.refusal()


def test_two_set_ups_at_once_install_once(machine):
    machine.add_python()
    lock = os.open(machine.checkout, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    makes = [machine.start(), machine.start()]
    first_lines = [make.stdout.readline() for make in makes]
    os.close(lock)
    output = "".join(make.communicate()[0] for make in makes)
    assert first_lines == [Mentions("Waiting")] * 2
    assert [make.returncode for make in makes] == [0, 0]
    assert output.count("Installing the libraries") == 1
