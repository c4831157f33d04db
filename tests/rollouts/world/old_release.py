"""Gives a host the poorest ``changes.json`` that an upgrade can meet: later releases keep 0.4.0's records of changes."""

import json

_ATTEMPT_FIELDS = ("id", "node", "unit", "stage", "services", "revision", "change", "cause", "serves_with")
_ENGINE_FIELDS = (
    "good", "good_instance", "starting", "last_instance", "runs_old", "attempt", "begun", "failed",
)  # fmt: skip


def strip_newer_fields(directory):
    file = directory / "state/history.json"
    stored = json.loads(file.read_text()) if file.exists() else {}
    if "units" in stored:
        file.with_name("changes.json").write_text(json.dumps(_old_changes(stored.pop("units"))))
        file.write_text(json.dumps(stored))


def _only(record, fields):
    return record and {name: value for name, value in record.items() if name in fields}


def _old_changes(stored):
    engines = {unit: _old_engine(engine) for unit, engine in stored["engines"].items() if "-engine-" in unit}
    peers = {
        name: [_only(a, _ATTEMPT_FIELDS) for a in attempts] for name, attempts in stored["peers"].items()
    }
    return {"version": 1, "engines": engines, "peers": peers}


def _old_engine(engine):
    return _only(engine, _ENGINE_FIELDS) | {
        "attempt": _only(engine.get("attempt"), _ATTEMPT_FIELDS),
        "failed": [_only(attempt, _ATTEMPT_FIELDS) for attempt in engine.get("failed", ())],
    }
