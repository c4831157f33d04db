"""Makes MemCache's environment for a kvtierd that pip, uv or ``make setup`` has installed. The packages bring theirs.

As a program, ``python -m kvtierd.memcache.install``, it makes the environment anew; with ``--if-needed``, only if that
is missing or out of date.
"""

import fcntl
import importlib.metadata
import importlib.util
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from kvtierd import quantities
from kvtierd.base import installer
from kvtierd.base.extras import is_packaged
from kvtierd.base.memcache_home import HOME, PYTHON, PYTHON_VERSION, SITE_PACKAGES, install_hint
from kvtierd.errors import KvtierError

LOCK = Path(__file__).with_name("requirements.lock")
FETCHED_PYTHON = HOME.with_name(f"{HOME.name}-python")
MADE_FROM = HOME / "made-from.txt"  # written last, so an environment without it is incomplete
REFERENCE_ENGINE = "kvtierd_refengine"


def ensure_environment(say: Callable[[str], None], *, anew: bool = False) -> None:
    """Makes the environment, unless it is up to date. ``say`` is told of each step.

    Raises:
        KvtierError: ``memcache.install``.
    """
    if is_packaged() or (_is_up_to_date() and not anew):
        return
    try:
        with HOME.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # or a second demo would clear what the first is filling
            if anew or not _is_up_to_date():
                _make_environment(say)
    except OSError as error:
        raise KvtierError(
            f"cannot make MemCache's environment in {HOME}",
            why=str(error),
            hint=f"as the owner of {HOME.parent}, {install_hint()}",
            code="memcache.install",
        ) from None
    except installer.InstallError as error:
        raise KvtierError(
            f"MemCache needs an environment of its own: {error}",
            why=error.why,
            hint=error.hint,
            code="memcache.install",
        ) from None


def find_reference_engine_files() -> dict[str, Path]:
    """Returns what the reference engine imports of kvtierd and of itself, by its place in site-packages.

    It runs beside MemCache. Nothing else of kvtierd can be imported there, as in a real engine's interpreter.
    """
    spec = importlib.util.find_spec(REFERENCE_ENGINE)
    if spec is None or spec.origin is None:
        return {}
    return {
        "kvtierd/quantities.py": Path(quantities.__file__),
        REFERENCE_ENGINE: Path(spec.origin).parent,
    }


def _find_links() -> dict[str, Path]:
    """Returns the reference engine's files and its metadata, by which the planner knows its version."""
    links = find_reference_engine_files()
    if links:
        distribution = importlib.metadata.distribution(REFERENCE_ENGINE)
        metadata = f"{REFERENCE_ENGINE}-{distribution.version}.dist-info"
        links[metadata] = Path(str(distribution.locate_file(metadata)))
    return links


def _describe_sources() -> str:
    return f"{_find_links()}\n{LOCK.read_text(encoding='utf-8')}"


def _is_up_to_date() -> bool:
    is_complete = MADE_FROM.exists() and Path(PYTHON).exists()
    return is_complete and MADE_FROM.read_text(encoding="utf-8") == _describe_sources()


def _make_environment(say: Callable[[str], None]) -> None:
    say(f"Making MemCache's environment in {HOME}")
    python = installer.find_python(PYTHON_VERSION, FETCHED_PYTHON, say)
    shutil.rmtree(HOME, ignore_errors=True)
    installer.make_environment(python, HOME)
    say("Installing MemCache and the reference engine's libraries")
    installer.install(PYTHON, ["--compile-bytecode", "--require-hashes", "--requirement", str(LOCK)])
    for place, target in _find_links().items():
        link = SITE_PACKAGES / place
        link.parent.mkdir(exist_ok=True)
        link.symlink_to(target)
    MADE_FROM.write_text(_describe_sources(), encoding="utf-8")


def main() -> None:
    try:
        ensure_environment(print, anew="--if-needed" not in sys.argv[1:])
    except KvtierError as error:
        sys.exit(f"{error.stable_code}: {error}")


if __name__ == "__main__":
    main()
