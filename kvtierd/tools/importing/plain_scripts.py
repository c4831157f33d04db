"""Takes out of an engine what ``kvtierctl plan --scripts`` has put into its script, since the planner adds that again."""

import dataclasses
import re
from typing import Any, Final

from kvtierd.command_lines.pool_args import with_pool_args
from kvtierd.plan.model import POOL_ARGS_VARIABLE
from kvtierd.tools.importing.found_engine import FoundEngine
from kvtierd.tools.plain.identity import remove_fixed_identity
from kvtierd.tools.plain.scripts import ORIGIN_PREFIX

_PATCH_DIRECTORY: Final = re.compile(r"/.*/engines/[^/]+/patches(/[^/]+)?")


def find_script_directory(text: str) -> str:
    """Returns the directory into which ``plan`` has written this script; "" for any other text."""
    _, _, rest = text.partition(f"\n{ORIGIN_PREFIX}")
    return rest.partition("\n")[0]


def strip_patches(engine: FoundEngine) -> FoundEngine:
    """Returns the engine with the pool's options on its command line, and without kvtierd's patches on its PYTHONPATH."""
    env = {name: value for name, value in engine.env.items() if name != POOL_ARGS_VARIABLE}
    entries = env.get("PYTHONPATH", "").split(":")
    others = [entry for entry in entries if not _PATCH_DIRECTORY.fullmatch(entry)]
    if others != entries:
        env["PYTHONPATH"] = ":".join(others)
        if env["PYTHONPATH"] in {"", "$PYTHONPATH", "${PYTHONPATH}"}:
            del env["PYTHONPATH"]
    return dataclasses.replace(engine, argv=with_pool_args(engine.argv, engine.env), env=env)


def strip_fixed_identity(engine: FoundEngine, script: str) -> FoundEngine:
    """Returns the engine without the fixed identity and patches of ``plan --scripts``, and with ``script_directory``.

    That identity would keep it from other engines' blocks. The engine of any other script is returned unchanged.
    """
    directory = find_script_directory(script)
    if not directory:
        return engine
    engine = strip_patches(engine)
    argv = tuple(remove_fixed_identity(word, directory) for word in engine.argv)
    return dataclasses.replace(engine, argv=argv, script_directory=directory)


def remove_planned_options(table: dict[str, Any], directory: str, planned_argv: tuple[str, ...]) -> None:
    """Removes from an engine's table the mounts and docker options that its container gets anyway, or no longer needs.

    ``planned_argv`` is the engine's command when it is planned without any. A mount from the scripts' ``directory`` is
    needed only if ``args`` or ``env`` names its source. An emptied list is deleted.
    """
    planned = f" {' '.join(planned_argv)} "
    named_paths = str((table["args"], table["env"]))

    def is_needless(word: str) -> bool:
        """Returns whether the word is an unused mount from the scripts' directory, or is planned anyway."""
        source, _, _ = word.partition(":")
        is_unused_mount = source.startswith(f"{directory}/") and source not in named_paths
        return is_unused_mount or f" {word} " in planned or f" {word.replace('=', ' ', 1)} " in planned

    for key in ("mounts", "docker_args"):
        table[key] = [word for word in table.get(key, ()) if not is_needless(word)]
        if not table[key]:
            del table[key]
