"""Gives each run of an engine a random tag, which its logger writes before every record.

Clients cannot read the log. So a line with the tag comes from the logger, whatever line breaks a request holds.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from pathlib import Path

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import LOG_TAGS
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.plan.docker import with_passed_variable
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.record import Record
from kvtierd.units.output.client_text import LOG_TAG_BYTES, format_log_tag


class _StoredTags(Record):
    tags: dict[str, str] = {}  # noqa: RUF012 - by unit


class LogTags:
    """The tag of each unit's last start. A tag is no part of the plan, so it makes no unit stale."""

    def __init__(self, directory: Path, report_damage: Callable[[str], object]) -> None:
        self._file = StateFile(directory / LOG_TAGS.name, LOG_TAGS, report_damage)
        self._tags = dict(self._file.load(_StoredTags.from_stored, _StoredTags()).tags)

    def tag_of(self, unit_id: str) -> str:
        """Returns the unit's tag, or "" if it has never had a tag."""
        return self._tags.get(unit_id, "")

    def add_new_tag(self, spec: UnitSpec, driver: EngineDriver | None) -> UnitSpec:
        """Creates and stores a new tag, and returns the specification with the tag after the operator's log prefix.

        Nothing changes if the driver has no variable for a prefix, or if the operator has set that to "".
        """
        variable = getattr(driver, "log_prefix_variable", "")
        operator_wants_no_prefix = spec.env.get(variable) == ""
        if not variable or operator_wants_no_prefix:
            return spec
        tag = format_log_tag(secrets.token_bytes(LOG_TAG_BYTES))
        self._tags[spec.id] = tag
        with suppress_and_log("save the log tags", StateError):  # the status reports a full directory
            self._file.write({"tags": self._tags})
        env = {**spec.env, variable: spec.env.get(variable, "") + tag}
        argv = with_passed_variable(spec.argv, variable)
        return spec.model_copy(update={"argv": argv, "env": env, "planned_digest": spec.digest})
