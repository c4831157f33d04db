"""Finds MemCache on a host: the wheel in an interpreter, or the run package in a directory.

The wheel is probed in a child of that interpreter, by its metadata only: importing the native modules
needs the driver and can hang. The run package is read as files; its ``set_env.sh`` is never executed.
"""

import json
import re
from collections.abc import Mapping, Sequence

from pydantic import Field

from kvtierd.base import memcache_home
from kvtierd.host.view import HostView
from kvtierd.mmc_conf.versions import format_pip_requirements
from kvtierd.plan.inventory import MemcacheInstall, Record

DEFAULT_BINARY_HOME = "/usr/local/memcache_hybrid/latest"
# The last line of PROBE repeats this text.
_MARK = "KVTIERD-PROBE "

# Runs in the other interpreter, which may be old: plain Python 3.6 syntax, standard library only.
PROBE = """
import json, os, sys
answer = {"python": "%d.%d.%d" % sys.version_info[:3], "versions": {}, "dirs": [], "packages": {}}
answer.update(executable=sys.executable, env=dict(os.environ), names=os.listdir("."), uid=os.geteuid())
try:
    from importlib import metadata
except ImportError:
    metadata = None
for name in ("memcache_hybrid", "memfabric_hybrid"):
    found = None
    for spelling in (name, name.replace("_", "-")):
        try:
            found = metadata.distribution(spelling)
            break
        except Exception:
            pass
    if found is None:
        continue
    answer["versions"][name] = found.version
    site = os.path.realpath(str(found.locate_file("")))
    for part in (os.path.join(name, "lib"), name + ".libs"):
        directory = os.path.join(site, part)
        if os.path.isdir(directory):
            answer["dirs"].append(directory)
for name in sys.argv[1:]:
    try:
        answer["packages"][name] = metadata.version(name)
    except Exception:
        pass
sys.stdout.write("\\nKVTIERD-PROBE " + json.dumps(answer) + "\\n")
"""


class ProbeAnswer(Record):
    """What ``PROBE`` prints: the interpreter's version and packages, and how it was started."""

    python: str
    versions: dict[str, str]
    dirs: tuple[str, ...]
    packages: dict[str, str] = Field(default_factory=dict)
    executable: str = ""
    env: dict[str, str] = Field(default_factory=dict)
    names: tuple[str, ...] = ()
    uid: int = 0

    def to_memcache_install(self, python: str) -> MemcacheInstall:
        """Returns the MemCache wheel of the probed interpreter, whose path is ``python``, with any problem."""
        return MemcacheInstall(
            runtime="wheel",
            python=python,
            memcache_version=self.versions.get("memcache_hybrid"),
            memfabric_version=self.versions.get("memfabric_hybrid"),
            library_dirs=self.dirs,
            packages=self.packages,
            problem=_wheel_problem(python, self.python, self.versions, self.dirs),
        )


async def probe_interpreter(
    view: HostView,
    python: str,
    *,
    packages: Sequence[str] = (),
    timeout_seconds: float = 5.0,
    user: str | None = None,
) -> MemcacheInstall:
    """Runs an interpreter and returns its MemCache wheel. Never raises: ``problem`` has the fault and the remedy.

    The interpreter runs isolated (``-I``): the user's own site-packages and PYTHONPATH do not count, as they
    do not for a unit, whose environment is complete. ``packages`` are distributions whose version is wanted too,
    ``user`` is the user of the unit that it belongs to.
    """
    # LD_LIBRARY_PATH is left out on purpose: the probe must not depend on the operator's shell.
    env = {"PATH": "/usr/local/bin:/usr/bin:/bin", "LC_ALL": "C.UTF-8"}
    result = await view.runner.run(
        [python, "-I", "-c", PROBE, *packages], timeout_seconds=timeout_seconds, env=env, user=user
    )
    if not result.ok:
        return MemcacheInstall(
            runtime="wheel",
            python=python,
            problem=f"the interpreter {python} {result.describe_failure()}",
            interpreter_fault=result.fault,
        )
    answer = parse_probe(result.stdout)
    if answer is None:
        return MemcacheInstall(
            runtime="wheel", python=python, problem=f"{python} does not behave like a Python interpreter"
        )
    return answer.to_memcache_install(python)


def probe_run_package(view: HostView, home: str = DEFAULT_BINARY_HOME) -> MemcacheInstall | None:
    """Reads MemCache's run package in ``home`` (``.../memcache_hybrid/latest`` or the directory above it).

    Returns:
        ``None`` when there is nothing at this path; otherwise an install, with a ``problem`` when it is unusable.
    """
    home = home.rstrip("/") or "/"
    if not view.exists(home):
        return None
    if not view.exists(f"{home}/version.info") and view.exists(f"{home}/latest"):
        home = f"{home}/latest"
    machine = view.machine
    info = _parse_version_info(view.text(f"{home}/version.info") or "")
    executable = f"{home}/{machine}-linux/bin/mmc_meta_service"
    fabric_home = _memfabric_home(home)
    fabric = _parse_version_info(view.text(f"{fabric_home}/version.info") or "")
    dirs: list[str] = []
    for base in (home, fabric_home):
        # set_env.sh is one directory above the home, beside "latest".
        environment = parse_set_env(view.text(f"{base.rsplit('/', 1)[0]}/set_env.sh") or "")
        dirs.append(f"{base}/{machine}-linux/lib64")
        dirs += [part for part in environment.get("LD_LIBRARY_PATH", "").split(":") if part.startswith("/")]
    problem = None
    platform = info.get("Platform")
    if platform and platform != machine:
        problem = f"the run package in {home} is for {platform}, but this host is {machine}"
    elif not view.exists(executable):
        problem = f"{executable} is missing or may not be seen; install the run package for {machine}, or use the wheel"
    elif not view.exists(fabric_home):
        problem = (
            f"MemFabric is missing: {fabric_home} does not exist; install its run package beside MemCache's"
        )
    return MemcacheInstall(
        runtime="binary",
        home=home,
        executable=executable if view.exists(executable) else None,
        memcache_version=info.get("Version"),
        memfabric_version=fabric.get("Version"),
        library_dirs=tuple(directory for directory in dict.fromkeys(dirs) if view.exists(directory)),
        problem=problem,
    )


def parse_set_env(text: str) -> dict[str, str]:
    """Returns the variables that a simple ``set_env.sh`` sets, without running it.

    Understands ``[export] NAME=VALUE`` with ``$NAME`` and ``${NAME}`` of variables set above. A line with a command
    substitution is skipped, and a list entry with an unknown variable is dropped.
    """
    values: dict[str, str] = {}
    for line in text.splitlines()[:1000]:
        match = re.fullmatch(r"\s*(?:export\s+)?([A-Za-z_]\w*)=(.*?)\s*", line)
        if not match:
            continue
        name = match[1]
        raw = match[2].strip("\"'")
        if "$(" in raw or "`" in raw:
            continue
        parts = (_expand_variables(part, values) for part in raw.split(":"))
        values[name] = ":".join(part for part in parts if part)
    return values


def _expand_variables(text: str, values: Mapping[str, str]) -> str:
    """Returns ``text`` with its variables expanded; "" if one is unknown, since half a path is a wrong path."""
    unknown = False

    def substitute_variable(match: re.Match[str]) -> str:
        """Returns the matched variable's value; for an unknown variable, sets ``unknown`` and returns ""."""
        nonlocal unknown
        name = match[1] or match[2]
        unknown = unknown or name not in values
        return values.get(name, "")

    expanded = re.sub(r"\$(?:\{(\w+)\}|(\w+))", substitute_variable, text)
    return "" if unknown else expanded


def parse_probe(stdout: str) -> ProbeAnswer | None:
    """Parses the probe's result line; ``None`` if the line is missing or invalid.

    Site customisation and entrypoints may print other lines around it.
    """
    line = next((line for line in reversed(stdout.splitlines()) if line.startswith(_MARK)), "")
    try:
        return ProbeAnswer.from_stored(json.loads(line.removeprefix(_MARK)))
    except ValueError:
        return None


def _wheel_problem(
    python: str, python_version: str, versions: Mapping[str, str], dirs: tuple[str, ...]
) -> str | None:
    """Returns the fault and remedy if either wheel or MemCache's library directory is missing; else ``None``.

    ``python_version`` only shapes the text: an unsupported version alone is no problem.
    """
    missing = [name for name in ("memcache_hybrid", "memfabric_hybrid") if name not in versions]
    installed = versions.get("memcache_hybrid")
    requirements = format_pip_requirements(installed) if installed else "memcache-hybrid memfabric-hybrid"
    fault = f"{' and '.join(missing)} not installed in {python} (Python {python_version})"
    if missing and memcache_home.is_own_python(python):
        return f"{fault}; {_own_environment_remedy(python)}"
    if missing:
        text = f"{fault}; run: {python} -m pip install {requirements}"
        if not re.match(r"3\.1[0-3]\.", python_version):
            text += " (there are wheels for CPython 3.10 to 3.13 only)"
        return text
    if not any(directory.endswith("memcache_hybrid/lib") for directory in dirs):
        return (
            f"memcache_hybrid {versions['memcache_hybrid']} in {python} has no library directory; "
            f"run: {python} -m pip install --force-reinstall {requirements}"
        )
    return None


def _own_environment_remedy(python: str) -> str:
    is_elsewhere = python != memcache_home.default_python()  # so the settings name kvtierd's interpreter
    if is_elsewhere:
        return f"MemCache has an environment of its own: write {memcache_home.PYTHON} instead"
    return memcache_home.install_hint()


def _memfabric_home(home: str) -> str:
    """Returns the home of MemFabric's run package, which lies beside MemCache's ``home``."""
    return re.sub(r"/memcache_hybrid(/[^/]+)?$", r"/memfabric_hybrid/latest", home)


def _parse_version_info(text: str) -> dict[str, str]:
    """Parses the lines of a run package's ``version.info``, such as ``Version:1.0.0`` and ``Platform:aarch64``."""
    pairs = (line.partition(":") for line in text.splitlines())
    return {key.strip(): value.strip() for key, colon, value in pairs if colon and value.strip()}
