"""Rewrites a unit's old command so that it loads what it loaded before. Pure.

Since that start, links may have been switched, the image's tag moved, and its files edited or replaced.
"""

import re
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import NamedTuple

from kvtierd.plan.model import FileSpec, KeyPlan, NodePlan, UnitSpec
from kvtierd.rollout.revision import Revision, pool_id

_SERVED_NAME = "--served-model-name"


class OldStart(NamedTuple):
    """How to start an old revision.

    Attributes:
        moved: For each path of its weights that leads elsewhere now, where it led; for an edited ``config`` file,
            the copy.
        files: By the path that the engine read, the file to write in its place.
        has_served_names: Its driver knows the option that names the model for clients.
    """

    revision: Revision
    moved: Mapping[str, str]
    files: Mapping[str, FileSpec]
    has_served_names: bool = True

    def redirect(self, spec: UnitSpec) -> UnitSpec:
        """Returns the specification pointed to the old weights, image and files. The digest stays.

        ``spec`` is the revision's specification, or its variant with L3 off.
        """
        paths = self._moved_paths() | {path: file.path for path, file in self.files.items()}
        argv = _replace_paths_in_argv(spec.argv, paths)
        served_name = self.revision.served_name or self.revision.model
        name_was_the_path = served_name in paths and not any(word.startswith(_SERVED_NAME) for word in argv)
        if name_was_the_path and self.has_served_names:
            argv += [_SERVED_NAME, served_name]
        if self.revision.image:
            argv = self._with_old_image(argv)
        return spec.model_copy(
            update={
                "argv": tuple(argv),
                "env": {name: _replace_paths(value, paths) for name, value in spec.env.items()},
                "kv_keys": spec.kv_keys
                and redirect_key_plan(spec.kv_keys, paths | self.revision.copied_paths),
                "planned_digest": spec.digest,
            }
        )

    def unredirectable_paths(self) -> list[str]:
        """Returns the moved paths that the command, the environment and the weights' link do not name.

        The engine would load new weights under the old weights' keys.
        """
        spec = self.revision.spec
        link = spec.kv_keys.link if spec.kv_keys else None
        words = [*spec.env.values(), *(link or ()), *spec.argv]
        unnamed = []
        for path, real_path in self.moved.items():
            names = dict.fromkeys(self._path_aliases(path), real_path)
            if _replace_paths_in_argv(tuple(words), names) == words:
                unnamed.append(path)
        return unnamed

    def _moved_paths(self) -> dict[str, str]:
        """Returns ``moved`` with further entries for the paths as the container sees them."""
        return {
            name: real_path for path, real_path in self.moved.items() for name in self._path_aliases(path)
        }

    def _path_aliases(self, path: str) -> list[str]:
        """Returns a path of the host, followed by where the operator's mounts show it in the container."""
        names = [path]
        for mount in self.revision.mounts:
            source, target, *_ = mount.split(":")
            if PurePosixPath(path).is_relative_to(source):
                names.append(str(target / PurePosixPath(path).relative_to(source)))
        return names

    def _with_old_image(self, argv: list[str]) -> list[str]:
        """Returns the docker command with the old image's id, and read-only mounts added for the moved paths."""
        # ``plan.docker`` writes: WRAPPER -- run OPTION... -- IMAGE COMMAND...
        image_at = argv.index(self.revision.image, argv.index("run"))
        options = argv[: image_at - 1]
        for real_path in self.moved.values():
            is_mounted = any(word.split(":")[1:2] == [real_path] for word in options)
            if not is_mounted:
                options += ["-v", f"{real_path}:{real_path}:ro"]
        return [*options, "--", self.revision.contents.image, *argv[image_at + 1 :]]


def old_files(revision: Revision, plan: NodePlan) -> dict[str, FileSpec]:
    """Returns the files of a revision that the plan lacks or has with another content, by original path.

    A file with another content gets a new path beside the original. See ``OldStart.files``. A changed ``mmc-local``
    file is left out if the engine's pool has changed or the plan has no endpoint.
    """
    planned = {file.path: file for file in plan.files}
    # An engine's file for MemCache must fit the pool that runs. Without an endpoint, a failover also rewrites it.
    has_other_pool = revision.spec.kind == "engine" and revision.pool != pool_id(plan)
    needs_current_conf = has_other_pool or plan.direct is not None
    files = {}
    for file in revision.files or ():
        path = PurePosixPath(file.path)
        if file.path not in planned:
            files[file.path] = file
        elif file != planned[file.path] and not (path.name.startswith("mmc-local") and needs_current_conf):
            # In the same directory, which a container has mounted.
            copy = path.with_name(f"old-{revision.spec.name}-{path.name}")
            files[file.path] = file.model_copy(update={"path": str(copy)})
    return files


def redirect_key_plan(keys: KeyPlan, paths: Mapping[str, str]) -> KeyPlan:
    """Returns a copy of the key plan with the paths of weights and option file replaced by ``paths``."""
    return keys.model_copy(
        update={
            "weights": tuple(paths.get(path, path) for path in keys.weights),
            "option_file": _replace_paths(keys.option_file, paths),
            "link": keys.link and (keys.link[0], _replace_paths(keys.link[1], paths)),
        }
    )


def _replace_paths_in_argv(argv: tuple[str, ...], paths: Mapping[str, str]) -> list[str]:
    """Returns the command with the paths replaced, except in the values of ``--served-model-name``."""
    words = []
    option = ""
    for word in argv:
        if word.startswith("--"):
            option, _, _ = word.partition("=")
        # Clients know the model by that name, even if it looks like a path.
        words.append(word if option == _SERVED_NAME else _replace_paths(word, paths))
    return words


def _replace_paths(text: str, paths: Mapping[str, str]) -> str:
    """Replaces each path, also at the start of a longer one, in JSON, after NAME= and in a mount."""
    if not paths:
        return text
    longest_first = "|".join(map(re.escape, sorted(paths, key=len, reverse=True)))
    pattern = rf"""(?<![^\s"'=:,@])(?:{longest_first})(?![^\s"':,/])"""
    return re.sub(pattern, lambda match: paths[match[0]], text)
