"""``make setup`` looks before it installs, and mends its environment.

make, the shell scripts, the compiler and venv are real. Other Pythons are this one, disguised; pip and uv only take notes.
"""

import copy
import fcntl
import os
import re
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
VERSIONS = re.findall(r"Python :: (3\.\d+)", "\n".join(PROJECT["classifiers"]))
RANGE = f"Python {VERSIONS[0]} to {VERSIONS[-1]}"
TOO_NEW = f"3.{int(VERSIONS[-1].removeprefix('3.')) + 1}"
TOOLS = (
    "as cat cp dirname flock head ld ls make mkdir mktemp printf rm sed sort stat tail timeout touch xargs"
)
REAL_PYTHON = os.path.realpath(sys._base_executable)
COMPILER = shutil.which("cc") or shutil.which("gcc")

DISGUISED_PYTHON = """
import importlib.util, os, sys
own_path, *arguments = sys.argv[1:]
if arguments[:3] == ["-I", "-m", "venv"]:
    import pathlib, venv
    directory = pathlib.Path(arguments[3])
    venv.create(directory, symlinks=True)
    (packages,) = directory.glob("lib/*/site-packages")
    (packages / "pip.py").write_text({pip!r})
    (directory / "bin/pip").touch()
    (directory / "bin/uv").write_text('#!/bin/sh\\nexec "${{0%/*}}/python" -m pip uv "$@"')
    (directory / "bin/uv").chmod(0o755)
elif "compileall" not in arguments:
    sys.version_info = {version}
    sys._base_executable = own_path
    {change}
    exec(arguments[-1])
"""
PIP = """
import os, sys
if __name__ == "__main__" and sys.argv[1] != "config":
    with open("pip.log", "a") as log:
        print(*sys.argv[1:], file=log)
    if "packaging/uv.txt" in sys.argv and "NO_UV" in os.environ:
        sys.exit("No matching distribution found for uv")
    sys.exit(os.environ.get("PIP_ERROR"))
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
        tops = [ROOT / name for name in ("Makefile", "pyproject.toml", "requirements.lock")]
        for file in (*tops, *plugins, *ROOT.glob("packaging/*.sh"), ROOT / "packaging/install.py"):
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

    def add_python(self, name="the bin/python3", version=VERSIONS[0], change=""):
        release = (*map(int, version.split(".")), 7)[:3]
        code = DISGUISED_PYTHON.format(pip=PIP, version=release, change=change)
        return self.add_program(name, f'exec {shlex.join([REAL_PYTHON, "-ISc", code])} "$0" "$@"')

    def add_fetchers(self, *, working):
        self.add_python("download/bin/python3")
        uv = "mkdir ~/uv; cp -r ~/download ~/uv/cpython" if "uv" in working else "exit 1"
        self.add_program("the bin/uv", f'case "$*" in *"python dir") echo ~/uv;; *) {uv};; esac')
        micromamba = 'mkdir -p "$5"; cp -r ~/download/bin "$5"' if "micromamba" in working else "exit 1"
        self.add_program("the bin/micromamba", micromamba)

    def find_python(self, *arguments):
        command = [self.checkout / "packaging/find-python.sh", *arguments]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True)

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
def test_the_manual_names_the_range(page):
    text = (ROOT / page).read_text()
    assert set(re.findall(r"Python 3\.\d+ (?:to 3\.\d+|or \w+)", text)) == {RANGE}
    assert set(re.findall(r"python ?(3\.\d+)", text)) <= set(VERSIONS)


def test_the_range_begins_where_kvtierd_does():
    assert PROJECT["requires-python"] == f">={VERSIONS[0]}"


@pytest.mark.parametrize("name", ["the bin/python{}", "later/python3", ".pyenv/versions/a/bin/python{}"])
def test_an_installed_python_is_found_behind_one_that_is_too_new(machine, name):
    machine.add_python(version=TOO_NEW)
    machine.add_fetchers(working=["uv", "micromamba"])
    python = machine.add_python(name.format(VERSIONS[-1]), VERSIONS[-1])
    assert machine.set_up() == InOrder(f"with {python}", "the libraries", "its plugins", "Compiling")
    calls = (machine.checkout / "pip.log").read_text()
    assert calls == InOrder(
        "--require-hashes -r packaging/uv.txt",
        "uv pip install",
        "--no-deps --require-hashes -r requirements.lock",
        "--editable=.",
        "--editable=plugins/kvtierd-refengine",
    )


@pytest.mark.parametrize(
    ("working", "place"), [(["uv", "micromamba"], "uv/cpython"), (["micromamba"], "a checkout/.cache")]
)
def test_a_python_is_fetched_once(machine, working, place):
    machine.add_fetchers(working=working)
    assert machine.set_up() == InOrder("Fetching", f"with {machine.home / place}")
    shutil.rmtree(machine.venv)
    assert "Fetching" not in machine.set_up()


def test_fetches_that_fail_end_with_advice(machine):
    machine.add_fetchers(working=[])
    assert machine.refusal() == InOrder("uv could not", "micromamba could not", RANGE, "PYTHON=")


def test_the_first_advice_is_the_one_that_serves_packages_too(machine):
    assert machine.refusal() == InOrder("micromamba", "to build packages", "install uv")


def test_the_oldest_python_that_fits_is_found(machine):
    minor = VERSIONS[0]
    usual = machine.add_python(version=f"{minor}.10")
    machine.add_python("later/python3", "3.10")
    machine.add_python(f"the bin/python{minor}", f"{minor}.0", "del os.O_PATH")
    machine.add_python(f"later/python{minor}", f"{minor}.1", WITHOUT_ENSUREPIP)
    oldest = machine.add_python(f".pyenv/versions/a b/bin/python{minor}", f"{minor}.2")
    found = machine.find_python("--oldest")
    assert (found.returncode, found.stdout) == (0, f"{oldest}\n")
    assert machine.find_python().stdout == f"{usual}\n"


def test_without_any_python_there_is_no_oldest(machine):
    found = machine.find_python("--oldest")
    assert (found.returncode, found.stdout) == (1, "")
    assert RANGE in found.stderr


@pytest.mark.parametrize(
    "disguise",
    [
        {"version": "3.10"},
        {"version": TOO_NEW},
        {"change": "sys.abiflags = 't'"},
        {"change": "sys.implementation.name = 'pypy'"},
        {"change": "del os.O_PATH"},
        {"change": "sys.exit(1)"},
    ],
)
def test_a_python_that_does_not_fit_is_refused(machine, disguise):
    machine.add_python(**disguise)
    assert machine.refusal() == Mentions(RANGE, "install uv")
    assert machine.refusal("PYTHON=python3") == Mentions("PYTHON=python3", RANGE)


@pytest.mark.parametrize("variable", ["PYTHON=", "PYTHON=python3"])
def test_all_that_is_missing_is_said_at_once_and_the_advice_helps(machine, variable):
    machine.add_python(change=WITHOUT_ENSUREPIP)
    machine.add_compiler().unlink()
    assert machine.refusal(variable) == Mentions("apt install gcc", f"apt install python{VERSIONS[0]}-venv")
    machine.add_python()
    machine.add_compiler()
    machine.set_up(variable)


def test_nothing_is_fetched_while_the_compiler_lacks_its_headers(machine):
    machine.add_fetchers(working=["uv"])
    machine.add_compiler("-nostdinc")
    assert machine.refusal() == Mentions("errno.h", "libc6-dev")


def test_cc_chooses_the_compiler(machine):
    machine.add_python()
    assert machine.refusal("CC=no-such-cc") == Mentions("no-such-cc", "unset")
    machine.set_up(f"CC='{machine.add_compiler()}' -O1")


def test_a_good_environment_is_left_alone(ready):
    assert ready.set_up() == ""
    assert ready.set_up(f"PYTHON={REAL_PYTHON}") == ""
    assert RANGE in ready.refusal("PYTHON=no-such-python")


def test_new_requirements_go_into_the_same_environment_even_after_a_failure(ready):
    os.utime(ready.venv / ".ready", (1, 1))
    ready.set_up("PIP_ERROR=no network", status=2)
    assert "Installing the libraries" in ready.set_up()
    assert (ready.venv / "lib/old").exists()


def without_pip(machine):
    (machine.venv / "bin/pip").unlink()


def without_interpreter(machine):
    (machine.venv / "bin/python").unlink()
    (machine.venv / "bin/python").symlink_to(machine.home / "gone")


def of_a_python_that_is_too_new(machine):
    without_interpreter(machine)
    machine.add_python("gone", TOO_NEW)


def with_libraries_of_another_version(machine):
    (libraries,) = machine.venv.glob("lib/python*")
    libraries.rename(machine.venv / "lib/python3.9")


def moved(machine):
    machine.checkout = machine.checkout.rename(machine.home / "moved")


def copied(machine):
    machine.checkout = shutil.copytree(machine.checkout, machine.home / "copy", symlinks=True)


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (without_pip, "not complete"),
        (without_interpreter, "is gone"),
        (of_a_python_that_is_too_new, "does not fit"),
        (with_libraries_of_another_version, "does not find its libraries"),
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
    other = ready.add_python("an other/python")
    assert ready.set_up(f"PYTHON={other}") == InOrder("made again", f"with {other}")


def test_a_mirror_without_uv_is_told_what_it_needs(machine):
    machine.add_python()
    assert machine.set_up("NO_UV=1", status=2) == InOrder("No matching distribution", "packaging/uv.txt")
    machine.set_up()


def test_a_first_installation_that_failed_begins_anew(machine):
    machine.add_python()
    assert "no network" in machine.set_up("PIP_ERROR=no network", status=2)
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
