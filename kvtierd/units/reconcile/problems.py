"""The problems that degrade units, apart from failed probes."""

import asyncio
from collections.abc import Mapping

RESTART_SOURCE = "restart"  # of the problem that a restart in place has failed


class UnitProblems:
    """The problems of all units: at most one text for each unit and source. A reported change sets ``wake``."""

    def __init__(self, *, wake: asyncio.Event) -> None:
        self._wake = wake
        self._problems: dict[str, dict[str, str]] = {}
        self._outage_sources: set[str] = set()
        self._sources_with_event: set[str] = set()

    def report(
        self, unit_id: str, source: str, text: str | None, *, outage: bool = False, has_event: bool = False
    ) -> None:
        """Sets or clears (``None``) a problem; see ``Supervisor.set_problem``.

        ``outage`` and ``has_event`` mark the source for all units and all later problems.
        """
        if has_event:
            self._sources_with_event.add(source)
        if outage:
            self._outage_sources.add(source)
        problems = self._problems.setdefault(unit_id, {})
        if problems.get(source) == text:
            return
        if text is None:
            del problems[source]
        else:
            problems[source] = text
        if not problems:
            del self._problems[unit_id]
        self._wake.set()

    def for_unit(self, unit_id: str) -> Mapping[str, str]:
        """Returns the unit's problems by source. The mapping is no copy, so later reports may change it."""
        return self._problems.get(unit_id, {})

    def has_outage(self, unit_id: str) -> bool:
        """Returns whether a problem keeps the unit from serving requests."""
        return not self._outage_sources.isdisjoint(self.for_unit(unit_id))

    def has_own_event(self, unit_id: str, text: str) -> bool:
        """Returns whether the text is a problem of the unit whose source emits its own event."""
        return any(self.for_unit(unit_id).get(source) == text for source in self._sources_with_event)

    def forget(self, unit_id: str) -> None:
        self._problems.pop(unit_id, None)
