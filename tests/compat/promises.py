"""Compares outcomes with those of the previous release, allowing for the breaks in accepted.toml."""

import tomllib
from pathlib import Path

from tests.compat.compare import breaks
from tests.compat.outcomes import recorded
from tests.compat.record import RECORD

_ENTRIES = tomllib.loads(Path(__file__).with_name("accepted.toml").read_text()).get("break", [])
ACCEPTED = {place for entry in _ENTRIES if entry["why"].strip() for place in entry["what"]}


def changes(record, observed):
    """Where the observed parts differ from a record. A refusal of settings is no promise: they may plan later."""
    found = []
    for part, situations in observed.items():
        for situation, outcomes in record[part].items():
            for name, before in outcomes.items():
                after = situations.get(situation, {}).get(name)
                if not str(before).startswith("refused"):
                    found += breaks(before, after, (part, situation, name))
    return found


def unaccepted_changes(observed):
    """A line for each promise that the observed outcomes do not keep."""
    return [str(change) for change in changes(recorded(RECORD.stem), observed) if change.what not in ACCEPTED]
