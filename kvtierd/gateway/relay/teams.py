"""What a client's key stands for: its team, its cache and its models. Pure."""

import hashlib
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvtierd.base.secrets.client_keys import ClientKey, digest_key

TAG_CHARS: Final = 12
SALT_CHARS: Final = 32


class KeyHolder(NamedTuple):
    """A client by its key. The defaults are those of a gateway without keys.

    Attributes:
        digest: That of the key.
        salt: What sets its cache apart; "" if no key has a name, so that there is only one cache.
        tag: What sets its ids apart; "" while there is no other team.
        models: The only names that it may use; none means all.
    """

    digest: str = ""
    team: str = ""
    salt: str = ""
    tag: str = ""
    is_batch: bool = False
    models: frozenset[str] = frozenset()

    def may_use(self, name: str) -> bool:
        return not self.models or name in self.models


class Teams:
    """The keys of a gateway.

    Attributes:
        callers: By the digest of the key, so that the time of a lookup tells nothing of a key.
        has_turns: Some requests may have to yield to others.
        has_several_caches: A route that ignores the salt would let teams find each other's prompts.
    """

    def __init__(self, keys: Sequence[ClientKey]) -> None:
        self.keys = keys
        caches = {each.cache or each.name for each in keys}
        has_several_teams = len({each.name for each in keys}) > 1
        self.has_turns = len({(each.name, each.is_batch) for each in keys}) > 1
        self.has_several_caches = len(caches) > 1
        self.callers: dict[str, KeyHolder] = {}
        has_named_cache = any(caches)
        for each in keys:
            digest = digest_key(each.key)
            salt = derive("cache", each.cache or each.name) if has_named_cache else ""
            tag = derive("team", each.name)[:TAG_CHARS] if has_several_teams else ""
            self.callers[digest] = KeyHolder(digest, each.name, salt, tag, each.is_batch, each.models)
        self._texts = {each.key for each in keys}
        self._lengths = {len(key) for key in self._texts}

    def has_key_in(self, short_text: str) -> bool:
        """Takes no longer for many keys than for one."""
        return any(
            short_text[start : start + length] in self._texts
            for length in self._lengths
            for start in range(len(short_text) - length + 1)
        )


def derive(scope: str, text: str) -> str:
    """Returns the same at every gateway and in every release. It is no secret, since no client can send it as it is."""
    return hashlib.sha256(f"{scope}\0{text}".encode(errors="surrogatepass")).hexdigest()[:SALT_CHARS]
