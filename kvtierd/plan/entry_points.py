"""Makes a Python module look like an installed plugin of an engine, without installing it."""

from kvtierd.plan.model import FileSpec


def entry_point_files(directory: str, name: str, source: str, *, group: str) -> tuple[FileSpec, ...]:
    """Returns the files of a module whose ``register`` is an entry point of ``group``, for an ``EnginePatch``.

    An engine finds it if ``directory`` is on its PYTHONPATH, and starts all the same if the files are missing.
    """
    metadata = f"{name}-1.dist-info"
    contents = {
        f"{name}.py": source,
        f"{metadata}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n",
        f"{metadata}/entry_points.txt": f"[{group}]\n{name} = {name}:register\n",
    }
    return tuple(FileSpec(path=f"{directory}/{path}", content=text) for path, text in contents.items())
