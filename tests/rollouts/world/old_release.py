"""Takes out of a host's stored files what release 0.4.0 would not have written, as a downgrade does."""

from __future__ import annotations

import json

_ATTEMPT_FIELDS = ("id", "node", "unit", "stage", "services", "revision", "change", "cause", "serves_with")
_REVISION_FIELDS = (
    "spec", "files", "pool", "values", "model", "role", "image", "mounts", "weights", "worker", "contents",
)  # fmt: skip
_CONTENTS_FIELDS = ("real_paths", "weights", "image")
_ENGINE_FIELDS = (
    "good", "good_instance", "served", "starting", "last_instance", "runs_old", "attempt", "begun", "failed", "held",
)  # fmt: skip


def strip_newer_fields(directory):
    _rewrite(directory / "state/changes.json", _old_changes)
    _rewrite(directory / "runtime/restarts.json", _old_restarts)


def _rewrite(file, convert):
    if file.exists():
        file.write_text(json.dumps(convert(json.loads(file.read_text()))))


def _only(record, fields):
    return record and {name: value for name, value in record.items() if name in fields}


def _old_restarts(stored):
    return _only(stored, ("version", "automatic", "applying", "units"))


def _old_changes(stored):
    engines = {unit: _old_engine(engine) for unit, engine in stored["engines"].items() if "-engine-" in unit}
    peers = {
        name: [_only(a, _ATTEMPT_FIELDS) for a in attempts] for name, attempts in stored["peers"].items()
    }
    return {"version": stored["version"], "engines": engines, "peers": peers}


def _old_engine(engine):
    return _only(engine, _ENGINE_FIELDS) | {
        "good": _old_revision(engine.get("good")),
        "starting": _old_revision(engine.get("starting")),
        "attempt": _only(engine.get("attempt"), _ATTEMPT_FIELDS),
        "failed": [_only(attempt, _ATTEMPT_FIELDS) for attempt in engine.get("failed", ())],
    }


def _old_revision(revision):
    if revision is None:
        return None
    values = {
        key: value for key, value in revision["values"].items() if key.startswith((".engine.", ".pool."))
    }
    contents = _only(revision["contents"], _CONTENTS_FIELDS)
    return _only(revision, _REVISION_FIELDS) | {"values": values, "contents": contents}
