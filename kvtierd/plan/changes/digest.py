"""Hashes a unit's files to detect that it needs a restart."""

import hashlib
import json
import re

from kvtierd.mmc_conf.lookup import find_key_spec
from kvtierd.mmc_conf.versions import resolve_version
from kvtierd.plan.model import DirectPlan, FileSpec, UnitSpec
from kvtierd.plan.network.direct import master_urls


def with_files_digest(
    unit: UnitSpec, files: list[FileSpec], version: str, direct: DirectPlan | None
) -> UnitSpec:
    """Returns the unit with ``files_digest`` set, so that a changed file shows up as a changed unit.

    Only the unit's own ``files`` count. Content that can change without a restart is not hashed: the endpoint's peers,
    the keys that MemCache ``version`` reloads, and the master's URLs in ``direct``.
    """

    def content_to_hash(text: str) -> str:
        """Returns a file's text without the parts that can change while this unit runs."""
        if unit.kind == "meta":
            return _without_hot_keys(text, version)
        return _without_peers(text) if unit.kind == "endpoint" else _mask_master_urls(text, direct)

    contents = sorted((f.path, content_to_hash(f.content)) for f in files if f.path in unit.files)
    digest = hashlib.sha256(json.dumps(contents).encode()).hexdigest()[:16]
    return unit.model_copy(update={"files_digest": digest})


def _without_peers(text: str) -> str:
    """Returns the endpoint's JSON without ``peers``, which a running endpoint reads again on request."""
    config = json.loads(text)
    return text if config.pop("peers", None) is None else json.dumps(config)


def _without_hot_keys(text: str, version: str) -> str:
    """Returns mmc-meta.conf without the lines that a running MetaService of this version reloads."""
    release = resolve_version(version)
    lines = []
    for line in text.splitlines(keepends=True):
        name, _, _ = line.partition("=")
        key = find_key_spec("meta", name.strip())
        is_reloaded = key is not None and key.is_hot_reloaded_in("meta", release)
        if not is_reloaded:
            lines.append(line)
    return "".join(lines)


def _mask_master_urls(text: str, direct: DirectPlan | None) -> str:
    """Returns the text with a placeholder for the master's URLs; unchanged without ``direct``.

    A new master must not change a digest: the failover redirects or restarts each client itself.
    """
    for url in master_urls(direct, direct.master) if direct else ():
        # No digit may follow: a URL with port 5000 must not match one with port 50001.
        text = re.sub(re.escape(url) + r"(?!\d)", "<master>", text)
    return text
