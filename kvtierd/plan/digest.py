"""Hashes a unit's files to detect that it needs a restart."""

from __future__ import annotations

import hashlib
import json
import re

from kvtierd.mmc_conf.lookup import find_key
from kvtierd.mmc_conf.versions import resolve_version
from kvtierd.plan.direct import master_urls
from kvtierd.plan.model import DirectPlan, FileSpec, UnitSpec


def with_files_digest(
    unit: UnitSpec, files: list[FileSpec], version: str, direct: DirectPlan | None
) -> UnitSpec:
    """Ties a unit to the content of its files, so that a changed file shows up as a changed unit."""

    def relevant(text: str) -> str:
        if unit.kind == "meta":
            return _without_hot_keys(text, version)
        return _without_peers(text) if unit.kind == "endpoint" else _without_master(text, direct)

    contents = sorted((f.path, relevant(f.content)) for f in files if f.path in unit.files)
    digest = hashlib.sha256(json.dumps(contents).encode()).hexdigest()[:16]
    return unit.model_copy(update={"files_digest": digest})


def _without_peers(text: str) -> str:
    """A running endpoint reads its peers again when the daemon tells it to."""
    config = json.loads(text)
    return text if config.pop("peers", None) is None else json.dumps(config)


def _without_hot_keys(text: str, version: str) -> str:
    """Keys that a running MetaService reloads are no reason to restart it."""
    release = resolve_version(version)
    lines = []
    for line in text.splitlines(keepends=True):
        name, _, _ = line.partition("=")
        key = find_key("meta", name.strip())
        is_reloaded = key is not None and key.hot_in("meta", release)
        if not is_reloaded:
            lines.append(line)
    return "".join(lines)


def _without_master(text: str, direct: DirectPlan | None) -> str:
    """A new master is no reason to restart either: the failover redirects or restarts each client itself."""
    for url in master_urls(direct, direct.master) if direct else ():
        # No digit may follow: a URL with port 5000 must not match one with port 50001.
        text = re.sub(re.escape(url) + r"(?!\d)", "<master>", text)
    return text
