"""Builds the operator-facing errors of the systemd backend."""

from collections.abc import Mapping, Sequence
from typing import Any

from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitSpec
from kvtierd.units.systemd.bus import SystemdRefusedError

_FATAL_REFUSALS = frozenset({"InvalidArgs", "PropertyReadOnly", "BadUnitSetting"})


def foreign_unit_error(service: str, properties: Mapping[str, Any]) -> UnitError:
    """Returns the error for a service name that a unit of another owner has taken."""
    where = properties.get("FragmentPath") or "no file"
    return UnitError(
        f"systemd has another unit named {service}, which is not this kvtierd's",
        why=f"it is described as {properties.get('Description', '')!r} and comes from {where}",
        hint=f"Rename the engine, or remove that unit (systemctl status {service}).",
        code="unit.foreign",
    )


def start_refused_error(unit_id: str, error: SystemdRefusedError) -> UnitError:
    """Returns the error for a start request that systemd rejected."""
    code = "unit.start"
    if error.name in _FATAL_REFUSALS:
        code = "unit.exec"
    elif error.name in {"AccessDenied", "InteractiveAuthorizationRequired"}:
        code = "unit.denied"
    return UnitError(f"systemd refuses to start {unit_id}", why=error.text or error.name, code=code)


def invalid_variable_error(unit_id: str, error: ValueError) -> UnitError:
    """Returns the error for a variable that systemd cannot pass on."""
    return UnitError(
        f"{unit_id} cannot be given its environment",
        why=str(error),
        hint="Correct or remove the variable in the settings.",
        code="unit.exec",
    )


def start_failed_error(
    spec: UnitSpec, program: str, result: str, problem: tuple[str, bool] | None
) -> UnitError:
    """Returns the error for a failed start, from what ``setup_problem`` found or else from the job's result.

    A permanent problem gets the code ``unit.exec``, which rules out a retry.
    """
    why, permanent = problem or (f"systemd's job ended as {result!r}", False)
    who = f" as {spec.user}" if spec.user else ""
    return UnitError(
        f"cannot execute {program!r}{who} in {spec.cwd}",
        why=why,
        hint="Check that the program and the directory exist and that the user may use them."
        if permanent
        else "",
        code="unit.exec" if permanent else "unit.start",
    )


def unmasked_secrets_error(spec: UnitSpec) -> UnitError:
    """Returns the error for a unit with secrets, which cannot be masked: a service writes directly to the journal."""
    return UnitError(
        f"{spec.id} has a secret that it may print, and its output would go to the journal unmasked",
        why="secrets are masked in the output of units under shims only",
        hint='Remove l3_switch from the engine, or run kvtierd with [daemon] backend = "shim".',
        code="unit.secret",
    )


def stuck_unit_error(unit_id: str, left: Sequence[tuple[int, str]]) -> UnitError:
    """Returns the error for processes that survive SIGKILL, given as pids and commands."""
    names = ", ".join(f"{pid} ({command[:60]})" for pid, command in left) or "its control group is not empty"
    return UnitError(
        f"{unit_id} does not end, not even by SIGKILL: {names}",
        hint="A process in state D waits for a device or a file system; look at dmesg.",
        code="unit.stuck",
    )
