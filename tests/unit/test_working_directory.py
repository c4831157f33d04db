"""No interpreter that kvtierd starts imports from its working directory or from a unit's home."""

import ast
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import kvtierd
from kvtierd.node.planning.inputs import inventory_of_this_host, plan_for, purge_script
from kvtierd.plan.runner.homes import without_cwd_imports
from kvtierd.plugins import load_plugins
from kvtierd.settings import Settings

SAFE = {"-I", "-P"}


def plant(directory):
    """Modules that every one of these programs would import from here; they leave a mark."""
    user_site = sysconfig.get_path("purelib", "posix_user", {"userbase": str(directory / ".local")})
    names = ("argparse", "json", "runpy", "signal", "sitecustomize", "kvtierd", "kvtierd_refengine")
    for path in (*(directory / f"{name}.py" for name in names), Path(user_site, "usercustomize.py")):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"open({str(directory / 'imported')!r}, 'a').write(__name__)")
    return directory / "imported"


def test_the_planted_modules_would_be_imported(tmp_path):
    mark = plant(tmp_path)
    subprocess.run([sys.executable, "-m", "kvtierd.endpoint"], cwd=tmp_path, capture_output=True, timeout=30)
    assert mark.exists()


@pytest.mark.slow
async def test_no_planned_unit_imports_from_there(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    settings = Settings(
        node={"series": "emulated"}, paths={"state": str(tmp_path), "runtime": str(tmp_path)},
        pool={"dram": "1GiB", "placement": "standalone"}, engine=[{"name": "e", "plugin": "refengine"}],
    )  # fmt: skip
    plugins = load_plugins()
    plan = plan_for(settings, await inventory_of_this_host(settings, plugins), plugins)
    assert {unit.kind for unit in plan.units} == {"endpoint", "meta", "pool", "engine"}
    for unit in plan.units:
        directory = Path(unit.env.get("HOME", tmp_path / "other"))
        mark = plant(directory)
        at = unit.argv.index("--") + 1 if unit.namespace else 0
        commands = [unit.argv[at:]]
        if unit.kind == "meta":  # the emulation's launcher, and the purge
            commands += [unit.argv[: at - 1], (unit.argv[at], purge_script())]
        # Without their configuration, or asked for help, they end as soon as they have imported their modules.
        env = {name: value for name, value in unit.env.items() if not name.startswith("MMC_")}
        for argv in commands:
            done = subprocess.run([*argv, "--help"], cwd=directory, env=env, capture_output=True, timeout=60)
            assert not mark.exists(), argv
            assert b"Traceback" not in done.stderr, done.stderr


@pytest.mark.slow
def test_every_module_start_in_the_source_has_a_safe_path():
    """Covers the starts that no plan shows: relay processes, the demo's daemon, shims and probes."""
    unsafe = []
    for path in Path(kvtierd.__file__).parent.rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if '"-m"' in text or '"-c"' in text else ():
            parts = getattr(node, "elts", None) or (node.args if isinstance(node, ast.Call) else [])
            words = [part.value if isinstance(part, ast.Constant) else ast.unparse(part) for part in parts]
            if not words or not str(words[0]).endswith(("python", "executable")) or "pip" in words:
                continue
            guarded = SAFE & set(words) or any("IGNORE_WORKING_DIRECTORY" in str(word) for word in words)
            if {"-m", "-c"} & set(words) and not guarded:
                unsafe.append(f"{path}:{node.lineno}")
    assert unsafe == []


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("-u",)])
def test_a_module_starts_as_with_dash_m(tmp_path, flags):
    (tmp_path / "lib/engine").mkdir(parents=True)
    (tmp_path / "lib/engine/__main__.py").write_text(
        "import json, multiprocessing, sys\n"
        "print(__name__, sys.modules['__main__'].__spec__.name, sys.argv, hash('a'))\n"
        "sys.exit(3)\n"
    )
    env = {**os.environ, "PYTHONPATH": str(tmp_path / "lib"), "PYTHONHASHSEED": "7"}
    argv = (sys.executable, *flags, "-m", "engine", "-m", "--port=1")
    plain = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, timeout=30)
    mark = plant(tmp_path)
    ours = subprocess.run(without_cwd_imports(argv), cwd=tmp_path, env=env, capture_output=True, timeout=30)
    assert (ours.returncode, ours.stdout) == (3, plain.stdout)
    assert not mark.exists()
