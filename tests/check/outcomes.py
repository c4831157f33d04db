"""The file in which pytest tells the runner how each test ended: one line of JSON for each outcome."""

import dataclasses
import json
from pathlib import Path

PROCESSOR_LACKS = "this processor lacks"  # begins the reason of such a skip


@dataclasses.dataclass(frozen=True)
class Outcome:
    test: str
    result: str  # passed, failed or skipped
    skip_reason: str = ""

    @property
    def needs_other_processor(self) -> bool:
        return self.skip_reason.startswith(PROCESSOR_LACKS)


def append_outcome(file: Path, outcome: Outcome) -> None:
    with file.open("a") as lines:
        lines.write(json.dumps(dataclasses.asdict(outcome)) + "\n")


def read_outcomes(file: Path) -> list[Outcome]:
    """Returns each test's last outcome, so that a failed teardown overrides a passed call."""
    if not file.exists():
        return []
    outcomes = (Outcome(**json.loads(line)) for line in file.read_text().splitlines())
    return list({outcome.test: outcome for outcome in outcomes}.values())
