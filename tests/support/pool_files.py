"""Finds the pool files that a test has left. It never lists their place, where other runs have theirs."""

import contextlib
import functools
import shutil

import pytest

from kvtierd.emulator.memory import shm_dir_for
from kvtierd.workload.demo import DemoNode
from tests.support.real_tier import RealTier


def _pool_directory(owner):
    root = owner.directory / "run" / "emulation" if isinstance(owner, DemoNode) else owner.root
    return shm_dir_for(root)


@contextlib.contextmanager
def no_pool_files_left():
    """Fails if a node or tier that was made within the block leaves a directory of its pool, and removes that."""
    owners = set()
    directories = set()

    def registering(init):
        @functools.wraps(init)
        def wrapper(owner, *arguments, **options):
            init(owner, *arguments, **options)
            if not _pool_directory(owner).exists():  # else it joins the pool of a node that may live longer
                owners.add(owner)
                directories.add(_pool_directory(owner))

        return wrapper

    def noting(method):
        @functools.wraps(method)
        def wrapper(owner, *arguments, **options):
            if owner in owners:  # asked again and again: a node that joins a cluster gets another directory
                directories.add(_pool_directory(owner))
            return method(owner, *arguments, **options)

        return wrapper

    with pytest.MonkeyPatch.context() as patch:
        for kind, methods in ((DemoNode, ("status", "_clean_up")), (RealTier, ("spawn", "close"))):
            patch.setattr(kind, "__init__", registering(kind.__init__))
            for name in methods:
                patch.setattr(kind, name, noting(getattr(kind, name)))
        yield
    directories.update(map(_pool_directory, owners))
    left = {path: list(path.glob("*")) for path in directories if path.exists() or path.is_symlink()}
    for path in left:
        shutil.rmtree(path.resolve(), ignore_errors=True)
        path.unlink(missing_ok=True)  # a link, where the files are in a roomier place
    assert not left, f"pool files were left: {left}"
