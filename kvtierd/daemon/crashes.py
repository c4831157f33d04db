"""Says why an engine has crashed: its first error and, after an error of a device, what is wrong with cards and links."""

import asyncio
from collections.abc import Sequence

from kvtierd.checks import CheckContext
from kvtierd.daemon.preconditions import make_check_context
from kvtierd.doctor.registry import built_in_checks, select_checks
from kvtierd.doctor.run import run_checks
from kvtierd.engines.output import OutputObserver
from kvtierd.node.state import Node
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import UnitProcess

DEVICE_CHECKS = ("ascend.health", "network.hccn-link", "network.hccn-health")


async def explain_crash(
    node: Node, lines: OutputObserver, spec: UnitSpec, process: UnitProcess, last_lines: Sequence[str]
) -> str:
    """Returns the cause of an engine's crash; "" for another unit, or if the engine has announced none.

    After an error of a device, runs doctor's checks of the cards and appends the findings.
    """
    driver = node.plugins.drivers.get(spec.plugin or "")
    if driver is None:
        return ""
    crash = await lines.final_crash(spec.id, process.instance, driver, last_lines, node.backend.tail)
    if crash is None:
        return ""
    faults = await find_device_faults(make_check_context(node)) if crash.of_device else []
    return "; ".join([crash.cause, *faults])


async def find_device_faults(context: CheckContext) -> list[str]:
    """Runs doctor's checks of the cards and their links, and returns a line for each fault. Takes 9 s at most."""
    checks = await asyncio.to_thread(built_in_checks, ("ascend_cards", "network_cards"))
    results = await run_checks(context, select_checks(checks, DEVICE_CHECKS))
    return [f"doctor {r.check.id}: {r.outcome.found}" for r in results if r.severity in {"warn", "fail"}]
