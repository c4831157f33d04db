"""Tells a unit that an upgrade has changed from one that the operator has changed.

A new release of kvtierd or of a plugin may start a unit with another command line, environment or files although the
settings are the same. Such a unit keeps running, also through ``apply``, and takes its new form at its next start.
"""

from collections.abc import Mapping

from kvtierd.plan.model import NodePlan, UnitSpec


def accept_pre_upgrade_digests(
    plan: NodePlan, before: NodePlan, up_to_date: Mapping[str, str], *, same_settings: bool
) -> NodePlan:
    """Returns ``plan`` with ``earlier_digest`` set for each running unit that differs from it only by an upgrade.

    Args:
        plan: The new plan.
        before: The plan in force, which may be that of another release.
        up_to_date: Unit id -> the digest of its process, for the units that run as ``before`` wants them to.
        same_settings: Both plans were made from the same settings and adjustments.
    """
    upgraded = plan.made_by != before.made_by

    def earlier_digest(unit: UnitSpec) -> str:
        """Returns the digest of the unit's process if that differs from the plan only by an upgrade, else ""."""
        old = before.unit(unit.id)
        running = up_to_date.get(unit.id, unit.digest)
        if old is None or running == unit.digest:
            return ""
        already_accepted = old.earlier_digest == running
        if old.digest == unit.digest:
            # Both plans want the same, so the earlier decision holds.
            return running if already_accepted else ""
        if not same_settings:
            return ""  # the difference may be the operator's
        return running if upgraded or already_accepted else ""

    digests = {unit.id: earlier_digest(unit) for unit in plan.units}

    def with_earlier_digests(variant: NodePlan) -> NodePlan:
        """Returns the plan with ``earlier_digest`` set in its units and in those of its failover plans."""
        units = tuple(u.model_copy(update={"earlier_digest": digests.get(u.id, "")}) for u in variant.units)
        failover = {master: with_earlier_digests(other) for master, other in variant.failover_plans.items()}
        return variant.model_copy(update={"units": units, "failover_plans": failover})

    return with_earlier_digests(plan)


def upgrade_notes(plan: NodePlan, running: Mapping[str, str]) -> list[str]:
    """Returns one note that names the units still running as before the upgrade; empty if there are none.

    ``running``: unit id -> the digest of its process.
    """
    names = [u.id for u in plan.units if u.earlier_digest and running.get(u.id) == u.earlier_digest]
    note = (
        f"started before the last upgrade: {', '.join(names)}. Each gets this version's command line, environment and"
        " files at its next start, or now with kvtierctl restart UNIT"
    )
    return [note] if names else []
