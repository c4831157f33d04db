"""Hashes each state of a file of weights once, however many engines load it."""

import asyncio
import dataclasses
import weakref
from collections.abc import Callable, Iterator

from kvtierd.errors import HostError
from kvtierd.host.weight_readers import WeightFile, WeightFiles, hash_weights
from kvtierd.quantities import format_size

STALL_SECONDS = 300.0  # without progress; the whole may take as long as the disk needs
SAVE_BYTES = 8 * 1024**3  # about as much is hashed again after the daemon was killed


class WeightHasher:
    """Adds the hashes of all their bytes to files of weights.

    Args:
        cache: The hashes by stamp, the last used ones last. It is updated in place.
        save: Stores the cache.
    """

    def __init__(self, cache: dict[str, str], save: Callable[[], None]) -> None:
        self._cache = cache
        self._save = save
        self._done_bytes: dict[str, int] = {}  # by the real path of a file that is being read
        self._listeners: list[Callable[[], None]] = []  # also of callers that wait for another's reading
        self._locks: weakref.WeakValueDictionary[frozenset[str], asyncio.Lock] = weakref.WeakValueDictionary()

    def list_unhashed(self, files: WeightFiles) -> list[WeightFile]:
        """Returns the files that ``add_hashes`` would have to read."""
        return [file for file in _list_files(files) if not self._find_hash(file)]

    def describe_progress(self, files: WeightFiles) -> str:
        """Returns how much of the files is hashed, such as "35% of 700 GiB"."""
        total_bytes = sum(file.size_bytes for file in _list_files(files))
        left_bytes = sum(
            file.size_bytes - self._done_bytes.get(file.real_path, 0) for file in self.list_unhashed(files)
        )
        return f"{100 * (total_bytes - left_bytes) // (total_bytes or 1)}% of {format_size(total_bytes)}"

    async def add_hashes(
        self, files: WeightFiles, user: str | None, on_progress: Callable[[], None] = lambda: None
    ) -> WeightFiles:
        """Returns the files with their hashes, and reads those as ``user`` whose state has none yet.

        Raises ``HostError`` if a file cannot be read, is no longer in that state, or the reading stalls.
        """
        self._listeners.append(on_progress)
        try:
            return {path: await self._hash_model(by_name, user) for path, by_name in files.items()}
        finally:
            self._listeners.remove(on_progress)

    async def _hash_model(self, by_name: dict[str, WeightFile], user: str | None) -> dict[str, WeightFile]:
        # Engines that start together with one model take turns, so that the second finds the hashes.
        real_paths = frozenset(file.real_path for file in by_name.values())
        async with self._locks.setdefault(real_paths, asyncio.Lock()):
            hashes = {file: self._find_hash(file) for file in by_name.values()}
            if unhashed := [file for file, known in hashes.items() if not known]:
                hashes |= await self._read_files(unhashed, user)
        for file, whole_hash in hashes.items():
            self._remember(file, whole_hash)
        return {name: dataclasses.replace(file, whole_hash=hashes[file]) for name, file in by_name.items()}

    def _find_hash(self, file: WeightFile) -> str:
        return file.whole_hash or self._cache.get(file.stamp, "")

    def _remember(self, file: WeightFile, whole_hash: str) -> None:
        if file.stamp:
            self._cache.pop(file.stamp, None)  # moves it to the end, which is pruned last
            self._cache[file.stamp] = whole_hash

    async def _read_files(self, files: list[WeightFile], user: str | None) -> dict[WeightFile, str]:
        """Returns the hash of each file. Each is cached as it comes, so that a later try goes on where this one ends."""
        hashes: dict[WeightFile, str] = {}
        unsaved_bytes = 0

        def note_progress(index: int, done_bytes: int, whole_hash: str) -> None:
            nonlocal unsaved_bytes
            deadline.reschedule(asyncio.get_running_loop().time() + STALL_SECONDS)
            file = files[index]
            self._done_bytes[file.real_path] = done_bytes
            if whole_hash:
                hashes[file] = whole_hash
                self._remember(file, whole_hash)
                unsaved_bytes += file.size_bytes
            if unsaved_bytes >= SAVE_BYTES:
                unsaved_bytes = 0
                self._save()
            for listener in self._listeners:
                listener()

        try:
            async with asyncio.timeout(STALL_SECONDS) as deadline:
                await hash_weights(files, user, note_progress)
        except OSError as error:  # ``TimeoutError`` is one too, with an empty text
            raise HostError(str(error) or f"nothing could be read for {STALL_SECONDS:g} s") from error
        finally:
            for file in files:
                self._done_bytes.pop(file.real_path, None)
        return hashes


def _list_files(files: WeightFiles) -> Iterator[WeightFile]:
    for by_name in files.values():
        yield from by_name.values()
