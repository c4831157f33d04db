"""The base class of the value types in plans and inventories."""

from typing import Any, Self

from kvtierd.base.frozen import FrozenModel

__all__ = ["Record"]


class Record(FrozenModel):
    """Base of all value types: immutable, unknown fields refused."""

    @classmethod
    def from_stored(cls, content: Any) -> Self:
        """Validates JSON values that another release may have written, ignoring unknown fields."""
        return cls.model_validate(content, extra="ignore")
