"""Marks the functions through which the daemon reaches its host past the event loop: HTTP, /proc, threads and programs.

They are called from many layers, so a simulation gives its host through the context, as it gives its clock. Parts that
the daemon builds are arguments instead; see ``kvtierd.node.access``. Each unit's shim imports this module.
"""

import contextvars
import functools

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


_system: contextvars.ContextVar[object | None] = contextvars.ContextVar("system", default=None)


def context_with_system(system: object) -> contextvars.Context:
    """Returns a copy of the current context in which each system call goes to the method of that name of ``system``.

    A call for which ``system`` has no method raises ``AttributeError``, so none reaches the real host.
    """
    context = contextvars.copy_context()
    context.run(_system.set, system)
    return context


def system_call[F: Callable[..., Any]](function: F) -> F:
    """Wraps a function so that a simulated system in the context, if any, takes the call by the function's name.

    The function belongs to a module, and may be a coroutine function or a generator.
    """

    @functools.wraps(function)
    def call_real_or_simulated(*arguments: Any, **named: Any) -> Any:
        system = _system.get()
        implementation = function if system is None else getattr(system, function.__name__)
        return implementation(*arguments, **named)

    return call_real_or_simulated  # type: ignore[return-value]  # it has the signature of ``function``
