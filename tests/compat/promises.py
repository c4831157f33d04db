"""Compares outcomes with those that the releases had, allowing for the breaks in accepted.toml."""

import tomllib
from pathlib import Path

from packaging.version import Version

from tests.compat.compare import breaks
from tests.compat.outcomes import recorded
from tests.support.releases import RELEASES

ACCEPTED = tomllib.loads(Path(__file__).with_name("accepted.toml").read_text())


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


def broken_after(version):
    """The places at which a later release contradicts this one. There, the later one's record holds."""
    later = [one for one in ACCEPTED["break"] if Version(one["release"]) > Version(version)]
    return {place for one in later for place in one["what"]}


def unaccepted_changes(observed):
    """A line for each promise that the observed outcomes do not keep."""
    return [
        f"since {version}: {change}"
        for version in RELEASES
        for change in changes(recorded(version), observed)
        if change.what not in broken_after(version)
    ]
