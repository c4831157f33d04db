"""Which versions of the engines there are, and what kvtierd has on record of each: ``make engine-versions``.

    versions.py                             the package index's versions, and those without a profile
    versions.py missing                     records every version that is newer than the newest profile
    versions.py PACKAGE==VERSION ...        records these, also anew

A profile (``kvtierd.plan.engine_profile``) is recorded from an engine's source: its program is begun as on a real host, in
the environment of plugins/kvtierd-vllm/engine-env, with stand-ins for libraries that are not there. No card is needed. What
changed since the version before is printed, and what a launch of kvtierd would meet.
"""

import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvtierd_vllm.ascend import TABLES
from packaging.version import Version

from kvtierd.plan.engine_profile import EngineProfile, argument_problems
from kvtierd.plugins import load_plugins
from kvtierd.testing import engine_context

HERE: Final = Path(__file__).resolve().parent
ASK: Final = HERE.parents[1] / "kvtierd/host/ask_engine.py"
MARK: Final = "KVTIERD-ENGINE "
MAX_STAND_INS: Final = 60
# pip builds a source's metadata before it keeps the file, which takes compilers. The source has them written down.
BUILD_BACKEND: Final = """
import email, pathlib, shutil
def prepare_metadata_for_build_wheel(directory, *_):
    name = email.message_from_bytes(pathlib.Path("PKG-INFO").read_bytes())["Name"]
    info = pathlib.Path(directory, name.replace("-", "_") + ".dist-info")  # some versions of pip go by this name
    info.mkdir()
    shutil.copy("PKG-INFO", info / "METADATA")
    return info.name
"""


class Engine(NamedTuple):
    """How a package is asked.

    Attributes:
        profiles: Where its profiles are kept.
        start: How its command line begins, as in ``ProfileSource``.
        tables: The same.
        base: The engine that it is a plugin of. It has that one's options.
        entry_points: How that one finds it.
        built: Files that only its build writes.
        widened: Options to which it adds choices only on its own platform. A recording, made on a CPU, leaves theirs out.
    """

    profiles: Path
    start: tuple[str, ...]
    tables: Mapping[str, str] = {}
    base: str = ""
    entry_points: str = ""
    built: Mapping[str, str] = {}
    widened: tuple[str, ...] = ()


_VLLM: Final = HERE.parent / "kvtierd-vllm/src/kvtierd_vllm/profiles"
ENGINES: Final = {
    "vllm": Engine(_VLLM, ("vllm", "serve")),
    "vllm-ascend": Engine(
        _VLLM,
        ("vllm", "serve"),
        TABLES,
        base="vllm",
        entry_points="[vllm.platform_plugins]\nascend = vllm_ascend:register\n"
        "[torch.backends]\ntorch_npu = torch_npu:_autoload\n",
        built={"vllm_ascend/_build_info.py": "__device_type__ = 'A2'\n"},
        widened=("--kv-cache-dtype",),
    ),
    "sglang": Engine(
        HERE.parent / "kvtierd-sglang/src/kvtierd_sglang/profiles", ("-m", "sglang.launch_server")
    ),
}
PACKAGES: Final = (*ENGINES, "memcache-hybrid")


def in_index(package: str) -> list[Version]:
    """The versions that pip can get, oldest first."""
    command = [sys.executable, "-m", "pip", "index", "versions", "--pre", package]
    done = subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    words = re.search(r"Available versions: (.*)", done.stdout)
    return sorted(Version(word) for word in words[1].split(", ")) if words else []


def recorded(package: str) -> dict[Version, Path]:
    """The profiles of a package, oldest first."""
    files = ENGINES[package].profiles.glob(f"{package}-[0-9]*.json") if package in ENGINES else ()
    return dict(sorted((Version(file.stem.removeprefix(f"{package}-")), file) for file in files))


def source(
    package: str, version: Version, scratch: Path, suffixes: tuple[str, ...] = (".py", ".json")
) -> Path:
    """The files of a package, from the index. Of a source package, only those with these suffixes."""
    place = scratch / f"{package}-{version}"
    backend = scratch / "setuptools"
    backend.mkdir(exist_ok=True)
    backend.joinpath("__init__.py").touch()
    backend.joinpath("build_meta.py").write_text(BUILD_BACKEND)
    command = [
        sys.executable,
        "-m",
        "pip",
        "download",
        "--quiet",
        "--pre",
        "--no-deps",
        "--no-build-isolation",
    ]
    # vLLM's wheels are some hundred MB; SGLang has no newer sources.
    command += ["--no-binary", "vllm,vllm-ascend", "--dest", str(place), f"{package}=={version}"]
    subprocess.run(command, check=True, env=os.environ | {"PYTHONPATH": str(scratch)})
    (archive,) = place.iterdir()
    if archive.suffix == ".whl":
        with zipfile.ZipFile(archive) as wheel:
            names = [name for name in wheel.namelist() if not name.endswith(".so")]
            wheel.extractall(place, names)  # noqa: S202 - zipfile keeps to the directory
        return place
    with tarfile.open(archive) as sources:
        # Without extractall: Debian 12's Python lacks the filter that keeps it to the directory.
        for member in sources:
            target = (place / member.name).resolve()
            is_wanted = member.isfile() and member.name.endswith(suffixes)
            if (
                is_wanted
                and target.is_relative_to(place.resolve())
                and (content := sources.extractfile(member))
            ):
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(content.read())
    return next(path for path in place.iterdir() if path.is_dir())


def name_distribution(directory: Path, name: str, version: Version, entry_points: str = "") -> None:
    """Lets importlib.metadata find a package, if this directory is on Python's path."""
    info = directory / f"{name.replace('-', '_')}-{version}.dist-info"
    info.mkdir()
    # vLLM takes a version that ends in "cpu" for a machine without cards.
    info.joinpath("METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}+cpu\n")
    info.joinpath("entry_points.txt").write_text(entry_points)


def record(python: str, package: str, version: Version) -> dict[str, Any]:
    """What this version says of its command line."""
    engine = ENGINES[package]
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        base = {engine.base: Version(version.base_version)} if engine.base else {}
        trees = [str(source(name, which, scratch)) for name, which in {**base, package: version}.items()]
        for path, text in engine.built.items():
            Path(trees[-1], path).write_text(text)
        home = scratch / "home"
        home.mkdir()
        for name, which in {**base, package: version}.items():
            name_distribution(home, name, which, engine.entry_points if name == package else "")
        home.joinpath("sitecustomize.py").write_text((HERE / "sitecustomize.py").read_text())
        start = list(engine.start)
        if start[0] != "-m":
            program = home / start[0]
            program.write_text("from vllm.entrypoints.cli.main import main\nmain()\n")
            start[0] = str(program)
        request = json.dumps({"start": start, "tables": engine.tables})
        env = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "PYTHONPATH": ":".join([str(home), *trees]),
            "VLLM_TARGET_DEVICE": "cpu",
        }
        missing = {"torch_npu"} if "torch_npu" in engine.entry_points else set[str]()
        while True:
            done = subprocess.run(
                [python, str(ASK), request],
                check=False,
                text=True,
                capture_output=True,
                env=env | {"STAND_INS": ",".join(sorted(missing))},
            )
            lines = [line for line in done.stdout.splitlines() if line.startswith(MARK)]
            answer = json.loads(lines[-1].removeprefix(MARK)) if lines else {"problem": "no answer"}
            problem = answer.get("problem", "")
            library = re.search(r"No module named '(\w+)", problem)
            if library and library[1] not in missing and len(missing) < MAX_STAND_INS:
                missing.add(library[1])
            elif problem:
                raise SystemExit(f"{package} {version}: {problem}\n{done.stderr[-2000:]}")
            else:
                return answer  # type: ignore[no-any-return]


def profile_in(file: Path) -> EngineProfile:
    """A profile from its file."""
    package, version = re.split("-(?=[0-9])", file.stem, maxsplit=1)
    content = json.loads(file.read_text(encoding="utf-8"))
    return EngineProfile.from_stored(content | {"package": package, "version": version})


def gap(old: EngineProfile, new: EngineProfile) -> Iterator[str]:
    """What changed from one version to another, option by option."""
    before, after = ({name: o for o in p.options for name in o.names} for p in (old, new))
    for option in new.options:
        old_option = next((before[name] for name in option.names if name in before), None)
        name = option.names[0]
        if option.removed and not (old_option and old_option.removed):
            yield f"gone     {name}: {option.removed}"
        elif old_option is None:
            yield f"new      {', '.join(option.names)}"
        elif option.deprecated is not None and old_option.deprecated is None:
            yield f"old      {name}{f': {option.deprecated}' if option.deprecated else ''}"
        elif option.choices != old_option.choices:
            added = [f"+{choice}" for choice in sorted(set(option.choices) - set(old_option.choices))]
            removed = [f"-{choice}" for choice in sorted(set(old_option.choices) - set(option.choices))]
            yield f"choices  {name}: {' '.join(added + removed)}"
    yield from (f"gone     {o.names[0]}" for o in old.options if not {*o.names} & after.keys())
    for table, keys in new.tables.items():
        old_keys = old.tables[table].keys if table in old.tables else frozenset()
        yield from (f"refused  {table}: {key}: {why}" for key, why in keys.refused.items())
        yield from (f"key gone {table}: {key}" for key in sorted(old_keys - keys.keys - keys.refused.keys()))


def met(profile: EngineProfile) -> Iterator[str]:
    """What this engine says to plain launches of its driver."""
    for driver in load_plugins().drivers.values():
        if driver.package == profile.package:
            for series in ("800I-A2", "A3", "A5"):
                context = engine_context(
                    series=series, devices=(0,), version=profile.version, profile=profile
                )
                words = driver.launch(context).argv
                first = next(at for at, word in enumerate(words) if word.startswith("--"))
                yield from (
                    f"{driver.name} on {series}: {problem.text}"
                    for problem in argument_problems(words[first:], profile)
                )


def main() -> None:
    """See the text at the top."""
    python, *wanted = sys.argv[1:]
    missing: list[str] = []
    for package in PACKAGES if wanted in ([], ["missing"]) else ():
        profiles = recorded(package)
        available = in_index(package)
        newer = [version for version in available if profiles and version > max(profiles)]
        missing += [f"{package}=={version}" for version in newer]
        print(f"{package}: {', '.join(map(str, available[-12:]))}")
        print(
            f"    on record: {', '.join(map(str, profiles)) or 'none'}; newer: {', '.join(map(str, newer)) or 'none'}"
        )
    for word in missing if wanted == ["missing"] else wanted:
        package, _, version = word.partition("==")
        answer = record(python, package, Version(version))
        answer["options"].sort(key=lambda option: option["names"])
        for option in answer["options"]:
            if option["names"][0] in ENGINES[package].widened:
                option.pop("choices", None)
        earlier = [file for release, file in recorded(package).items() if release < Version(version)]
        file = ENGINES[package].profiles / f"{package}-{version}.json"
        file.write_text(json.dumps(answer, sort_keys=True, separators=(",", ":")) + "\n", encoding="utf-8")
        new = profile_in(file)
        print(f"{file.name}: {len(new.options)} options")
        if earlier:
            print(f"  since {earlier[-1].stem}:", *gap(profile_in(earlier[-1]), new), sep="\n    ")
        print("  launches of kvtierd:", *(list(met(new)) or ["nothing amiss"]), sep="\n    ")


if __name__ == "__main__":
    main()
