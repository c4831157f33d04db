"""The base class of the value types in plans and inventories."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Self, TypeVar

from pydantic import BaseModel, ConfigDict

__all__ = ["Record", "computed_once"]


class Record(BaseModel):
    """Base of all value types: immutable, unknown fields refused."""

    # The results of ``computed_once``. pydantic leaves a slot out of copies and comparisons, unlike ``__dict__``.
    __slots__ = ("_computed",)

    model_config = ConfigDict(frozen=True, extra="forbid")

    @classmethod
    def from_stored(cls, content: Any) -> Self:
        """Validates JSON values that another release may have written, ignoring unknown fields."""
        return cls.model_validate(content, extra="ignore")


R = TypeVar("R", bound=Record)
T = TypeVar("T")


def computed_once(method: Callable[[R], T]) -> Callable[[R], T]:
    """Makes a record remember the result of a method without arguments. A copy of the record computes its own."""

    @functools.wraps(method)
    def recall(record: R) -> T:
        try:
            computed: dict[object, T] = object.__getattribute__(record, "_computed")
        except AttributeError:
            computed = {}
            object.__setattr__(record, "_computed", computed)
        if method not in computed:
            computed[method] = method(record)
        return computed[method]

    return recall
