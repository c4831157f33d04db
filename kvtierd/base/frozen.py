"""The base class of immutable models, and a way to remember what is derived from one."""

import functools
from collections.abc import Callable

from pydantic import BaseModel, ConfigDict


class FrozenModel(BaseModel):
    """Immutable, and refuses unknown fields."""

    # The results of ``computed_once``. pydantic leaves a slot out of copies and comparisons, unlike ``__dict__``.
    __slots__ = ("_computed",)

    # A verb imports far more models than it uses, and building one takes milliseconds.
    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)


def computed_once[M: FrozenModel, T](function: Callable[[M], T]) -> Callable[[M], T]:
    """Makes a model remember the function's result, which callers must not change. A copy computes its own."""

    @functools.wraps(function)
    def recall(model: M) -> T:
        try:
            computed: dict[object, T] = object.__getattribute__(model, "_computed")
        except AttributeError:
            computed = {}
            object.__setattr__(model, "_computed", computed)
        if function not in computed:
            computed[function] = function(model)
        return computed[function]

    return recall
