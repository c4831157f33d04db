"""A command runner for a ``HostView`` of hardware that is not at hand."""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence

from kvtierd.host.view import CommandResult


class RecordedRunner:
    """Replays recorded commands.

    A command without a recording answers like one that is not installed. A recording with ``timed_out``
    answers at once, as if the limit had passed.
    """

    def __init__(self, results: Iterable[CommandResult] = ()) -> None:
        self._results = {result.argv: result for result in results}
        self.asked: list[tuple[str, ...]] = []

    async def run(
        self,
        argv: Sequence[str],
        *,
        timeout_seconds: float,
        env: Mapping[str, str] | None = None,
        user: str | None = None,
    ) -> CommandResult:
        """The recording for exactly this ``argv``."""
        words = tuple(argv)
        self.asked.append(words)
        result = self._results.get(words)
        if result is None:
            return CommandResult.not_installed(words)
        return dataclasses.replace(result, code=None, seconds=timeout_seconds) if result.timed_out else result
