"""Records in a plan which of its values the operator has supplied and may be secrets. Pure."""

import functools
from collections.abc import Callable, Mapping

from kvtierd.base.secrets.harmless import hidden_values
from kvtierd.base.secrets.redact import Redactor, SecretIndex
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.settings import Settings
from kvtierd.settings.hidden import hidden_in_settings


def with_hidden_values(plan: NodePlan, settings: Settings, inventory: Inventory) -> NodePlan:
    """Returns the plan with ``hidden_values`` set, in its units too, and with those values masked in its messages.

    The messages are masked at once, since they also reach errors, events and the status.
    """
    in_option_files = {
        engine: set(hidden_values("", file.options)) for engine, file in inventory.option_files.items()
    }
    hidden = hidden_in_settings(settings).union(*in_option_files.values())
    return _record_in_plan(plan, hidden, in_option_files) if hidden else plan


def _record_in_plan(plan: NodePlan, hidden: set[str], in_option_files: Mapping[str, set[str]]) -> NodePlan:
    mask = Redactor(hidden)
    find_hidden = functools.cache(SecretIndex(hidden).find_in)  # most words are the same in all engines
    changes = {
        "hidden_values": tuple(sorted(hidden)),
        "units": tuple(_record_in_unit(unit, find_hidden, in_option_files) for unit in plan.units),
        "notes": tuple(note.model_copy(update={"message": mask(note.message)}) for note in plan.notes),
        "refusals": tuple(
            refusal.model_copy(update={"message": mask(refusal.message), "hint": mask(refusal.hint)})
            for refusal in plan.refusals
        ),
        "left_out": mask(plan.left_out),
        "failover_plans": {
            master: _record_in_plan(other, hidden, in_option_files)
            for master, other in plan.failover_plans.items()
        },
    }
    return plan.model_copy(update=changes)


def _record_in_unit(
    unit: UnitSpec, find_hidden: Callable[[str], set[str]], in_option_files: Mapping[str, set[str]]
) -> UnitSpec:
    """Returns the unit with only its own hidden values, so that it holds no other unit's secret."""
    launch = (*unit.argv, *unit.env.values())
    own = {value for word in launch for value in find_hidden(word)}
    if unit.kind == "engine":
        own |= in_option_files.get(unit.name, set())
    return unit.model_copy(update={"hidden_values": tuple(sorted(own))})
