"""Builds the keys of the objects in the pool.

A key is ``namespace@identity@block size@block hash``, and ``@rank.size`` appended when tensor parallelism splits a
block. The identity is a hash over everything that decides what the bytes of a block mean: two engines that differ in
any of it never see each other's blocks. vLLM's block hash covers the tokens and all tokens before them; it is the same
in two processes only when ``PYTHONHASHSEED`` is.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Sequence
from typing import Final

# Part of every identity: change it whenever the form of an object changes (the order of layers, the seals).
OBJECT_FORMAT: Final = 1
SEAL_BYTES: Final = 32


@dataclasses.dataclass(frozen=True, slots=True)
class ModelIdentity:
    """What the bytes of a block depend on, besides the tokens.

    ``model`` is the identity of the weights that kvtierd has found, or else the model's path or name.
    ``layers`` has the form of each layer's part of a block on one rank: type, heads, size. ``extra`` holds whatever else
    decides the bytes: the engine's version, its layout of the cache, the CPU, the model's revision and quantization.
    """

    model: str
    dtype: str
    layers: tuple[str, ...]
    tensor_parallel_size: int
    hash_algorithm: str
    extra: tuple[str, ...] = ()

    def digest(self) -> str:
        text = json.dumps([OBJECT_FORMAT, dataclasses.asdict(self)], sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:24]


class KeyMaker:
    """Makes keys from block hashes."""

    def __init__(self, namespace: str, identity: ModelIdentity, block_tokens: int) -> None:
        self._prefix = f"{namespace}@{identity.digest()}@{block_tokens}@"
        self._generation = ""

    @property
    def prefix(self) -> str:
        """The current prefix of all keys."""
        return self._prefix + self._generation

    def renew(self, token: str) -> None:
        """Changes the key prefix, so that this engine no longer finds the objects stored so far."""
        self._generation = f"{token}@"

    def key(self, block_hash: bytes) -> str:
        """Returns the key of one block, without the rank."""
        return self.prefix + block_hash.hex()


def rank_key(key: str, rank: int, size: int) -> str:
    """Returns the key of this rank's part of a block. With one rank, that is ``key`` itself."""
    return key if size == 1 else f"{key}@{rank}.{size}"


def all_rank_keys(keys: Sequence[str], size: int) -> list[str]:
    """Returns the keys of all parts of these blocks: block by block, rank by rank."""
    return [rank_key(key, rank, size) for key in keys for rank in range(size)]


def seal(key: str) -> bytes:
    """Returns the integrity tag that is written before and after a block's data.

    A MetaService killed under load has been seen to map keys to other keys' data. The seal, a hash of the key,
    detects that.
    """
    return hashlib.blake2b(key.encode(), digest_size=SEAL_BYTES).digest()
