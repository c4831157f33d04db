"""The files that pyproject.toml lists for other Pythons hold in mypy and in a real Python 3.10. ruff reads the same list."""

import itertools
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from kvtierd.base import installer
from kvtierd.errors import KvtierError
from kvtierd.memcache.install import find_reference_engine_files
from kvtierd.tools.load.stream import complete
from kvtierd.workload.demo import free_ports
from tests.support.guest import cached
from tests.support.interpreters import write_paths
from tests.support.waiting import PATIENCE_SECONDS, wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
LISTED = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["per-file-target-version"]
OLDEST = "3.10"
ENGINE_LIBRARIES = ("aiohttp", "numpy", "prometheus-client", "pydantic")
SOURCE_ROOTS = (ROOT, *ROOT.glob("plugins/*/src"))


def expand_braces(pattern):
    parts = re.split(r"\{(.*?)\}", pattern)
    choices = [part.split(",") if index % 2 else [part] for index, part in enumerate(parts)]
    return ["".join(each) for each in itertools.product(*choices)]


def listed_files():
    patterns = [
        each for text, version in LISTED.items() if version == "py310" for each in expand_braces(text)
    ]
    return sorted({file for pattern in patterns for file in ROOT.glob(pattern)})


def product_modules():
    """Returns the name of each listed file that is installed, as kvtierd or as a plugin."""
    modules = {}
    for root, file in itertools.product(SOURCE_ROOTS, listed_files()):
        if file.is_relative_to(root) and file.relative_to(root).parts[0].startswith("kvtierd"):
            modules[file] = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
    return modules


@pytest.fixture(scope="module")
def oldest_python():
    """It has the reference engine's libraries, which ``-S`` hides."""

    def add_libraries(directory):
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--only-binary", ":all:"]
        subprocess.run(
            [*command, "--python-version", OLDEST, "--target", directory, *ENGINE_LIBRARIES, "async-timeout"],
            check=True,
        )

    libraries = cached(f"pythons/libraries-{OLDEST}", add_libraries)
    return installer.find_python(OLDEST, libraries.with_name(f"python-{OLDEST}"), print), libraries


def copy_only(files, directory):
    """Makes an import path with these files alone, so that none of them can lean on an unlisted one."""
    for file, module in files.items():
        target = directory / module.replace(".", "/")
        target = target / "__init__.py" if file.name == "__init__.py" else target.with_suffix(".py")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(file.read_bytes())
    return directory


def test_each_pattern_names_a_file():
    patterns = [each for text in LISTED for each in expand_braces(text)]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []


def test_every_file_compiles_and_one_of_the_daemons_does_not(oldest_python):
    python, _ = oldest_python
    program = "import sys\nfor path in sys.argv[1:]: compile(open(path).read(), path, 'exec')"
    subprocess.run([python, "-ISc", program, *listed_files()], check=True)
    assert subprocess.run(
        [python, "-ISc", program, ROOT / "kvtierd/base/tasks.py"], capture_output=True
    ).returncode


def test_all_but_the_reference_engine_are_imported_with_the_standard_library_alone(oldest_python, tmp_path):
    python, _ = oldest_python
    modules = {file: name for file, name in product_modules().items() if "refengine" not in name}
    assert "kvtierd.memcache.run_meta" in modules.values()
    program = "import sys\nfor name in sys.argv[1:]: __import__(name)"
    subprocess.run([python, "-ESc", program, *modules.values()], cwd=copy_only(modules, tmp_path), check=True)


def test_the_reference_engine_answers(oldest_python, tmp_path):
    python, libraries = oldest_python
    needed = find_reference_engine_files().values()
    modules = {
        file: name for file, name in product_modules().items() if any(map(file.is_relative_to, needed))
    }
    (port,) = free_ports(1)
    argv = [python, "-m", "kvtierd_refengine.server", "--port", str(port), "--preset", "tiny", "--l3", "off"]

    def ask():
        try:
            return complete("127.0.0.1", port, model="refengine", prompt="hello", max_tokens=4)
        except KvtierError:
            assert engine.poll() is None
            return None

    with subprocess.Popen(
        argv, cwd=copy_only(modules, tmp_path), env={"PYTHONPATH": str(libraries)}
    ) as engine:
        try:
            assert wait_until(ask, PATIENCE_SECONDS).usage["completion_tokens"] == 4
        finally:
            engine.terminate()
    assert engine.returncode == 0


def test_mypy_finds_nothing_of_a_later_python(oldest_python, tmp_path):
    python, libraries = oldest_python
    subprocess.run([python, "-m", "venv", "--without-pip", tmp_path / "environment"], check=True)
    write_paths(tmp_path / "environment", libraries)
    source = copy_only(product_modules(), tmp_path / "source")
    mypy = [sys.executable, "-m", "mypy", "--config-file=", f"--cache-dir={libraries}-mypy"]
    mypy += [f"--python-version={OLDEST}", f"--python-executable={tmp_path}/environment/bin/python"]
    mypy += ["--ignore-missing-imports", "--explicit-package-bases", "."]
    done = subprocess.run(mypy, cwd=source, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
