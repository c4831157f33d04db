"""Gives engines, pool holders and the MetaService a home of their own, which is also their working directory.

Compile caches and CANN's logs go there, and so outlive a restart. What a user keeps in the real home stays in use.
"""

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

from kvtierd.plan.inventory import StartEnvironment

HOME_KINDS = ("engine", "meta", "pool")

# The first statement of a program for ``python -c``. Unlike -P it works before Python 3.11, and also where PYTHONPATH
# has an empty entry, as CANN's scripts leave one; unlike -I it keeps PYTHONPATH and PYTHONHASHSEED.
IGNORE_WORKING_DIRECTORY = 'import os,sys;sys.path[:]=[p for p in sys.path if p not in("",os.getcwd())]'
# It runs as "python -c THIS -m MODULE ...", so sys.argv begins with "-c" and "-m", which it deletes.
_RUN_MODULE = (
    f"{IGNORE_WORKING_DIRECTORY};import runpy;del sys.argv[:2];"
    'runpy.run_module(sys.argv[0],run_name="__main__",alter_sys=True)'
)
# Variable -> its default below the real home. Weights and installed packages do not move.
_USER_PACKAGES = {"PYTHONUSERBASE": ".local"}
_WEIGHTS = {"HF_HOME": ".cache/huggingface", "MODELSCOPE_CACHE": ".cache/modelscope/hub"}


@dataclasses.dataclass(frozen=True, slots=True)
class UnitHome:
    """A unit's home.

    Attributes:
        directory: Where it is, on the host and in a container.
        start: What the unit finds where it starts.
    """

    directory: str
    start: StartEnvironment

    def extend_env(self, env: Mapping[str, str], *, weights: bool = False) -> dict[str, str]:
        """Returns ``env`` with this home as ``HOME``, and with no empty entry in PYTHONPATH.

        Further variables keep user packages, and with ``weights`` downloaded models, in the real home. The home is not
        used if ``env`` has ``HOME``, if the unit cannot write there, or if the operator mounts files that programs look
        for in the real home.
        """
        start = self.start
        result = dict(env)
        entries = [
            e for part in (env, start.env) if "PYTHONPATH" in part for e in part["PYTHONPATH"].split(":")
        ]
        if "" in entries:  # it means the working directory
            result["PYTHONPATH"] = ":".join(dict.fromkeys(filter(None, entries)))
        usual_home = "/root" if start.image or not start.user else f"/home/{start.user}"
        real_home = start.env.get("HOME") or usual_home
        needs_real_home = any(_is_home_config_mount(mount, real_home) for mount in start.mounts)
        # as_root is false only for an image that runs as another user, who cannot write to the home.
        if "HOME" in env or not start.as_root or needs_real_home:
            return result
        given = start.env | result
        in_real_home = _USER_PACKAGES | (_WEIGHTS if weights else {})
        if "XDG_CACHE_HOME" in given:  # Hugging Face's default is below that one
            in_real_home.pop("HF_HOME", None)
        result["HOME"] = self.directory
        for variable, directory in in_real_home.items():
            if variable not in given:
                result[variable] = f"{real_home}/{directory}"
        return result

    def working_directory(self, words: Sequence[str] = ()) -> str | None:
        """Returns the home, or ``None`` if the unit cannot write there or one of its arguments is a relative path."""
        return self.directory if self.start.as_root and not self.find_relative_path(words) else None

    def find_relative_path(self, words: Sequence[str]) -> str | None:
        """Returns the first path in these arguments that is relative to the start directory, or ``None``.

        That is the directory in which the unit runs without a home. A path has a slash or a dot, and begins with ".",
        ".." or an entry of that directory. A served name or an adapter's name that begins with a dot is skipped.
        """
        for before, word in itertools.pairwise(("", *words)):
            # An imported model or adapter keeps its old relative path as its name.
            if word.startswith(".") and (before == "--served-model-name" or "=/" in word):
                continue
            value = word.partition("=")[2] if word.startswith("-") else word
            if ("/" in value or "." in value) and value.partition("/")[0] in {".", "..", *self.start.names}:
                return value
        return None


def homes_directory(state_dir: str) -> str:
    """Returns the directory that has a home for each unit, named by the unit's id."""
    return f"{state_dir}/homes"


def without_cwd_imports(argv: Sequence[str]) -> tuple[str, ...]:
    """Changes ``python -m MODULE`` so that nothing is imported from the working directory; other commands stay."""
    at = 1
    while at < len(argv) and argv[at] in {"-u", "-B", "-O", "-s"}:
        at += 1
    runs_module = at < len(argv) and argv[at] == "-m"
    if not runs_module or not PurePosixPath(argv[0]).name.startswith("python"):
        return tuple(argv)
    return (*argv[:at], "-c", _RUN_MODULE, *argv[at:])


def _is_home_config_mount(mount: str, home: str) -> bool:
    """Returns whether a mount's target is the home, or CANN's logs or a hidden entry other than .cache in it."""
    # The settings accept a mount only in the form /source:/target[:ro].
    target = PurePosixPath(mount.split(":")[1])
    if not target.is_relative_to(home):
        return False
    # The home itself has no parts; "." makes it count as a hidden entry.
    first = next(iter(target.relative_to(home).parts), ".")
    return first == "ascend" or (first.startswith(".") and first != ".cache")
