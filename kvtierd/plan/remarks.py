"""Collects the notes and refusals of a plan or an engine launch."""

import dataclasses

from kvtierd.plan.model import Note, Refusal


@dataclasses.dataclass(slots=True)
class Remarks:
    """Notes and refusals, in the order they were added."""

    notes: list[Note] = dataclasses.field(default_factory=list)
    refusals: list[Refusal] = dataclasses.field(default_factory=list)

    def note(self, code: str, message: str) -> None:
        """Adds information for the operator."""
        self.notes.append(Note(code=code, message=message))

    def refuse(self, code: str, message: str, hint: str = "") -> None:
        """Adds an error that prevents the plan from being applied."""
        self.refusals.append(Refusal(code=code, message=message, hint=hint))
