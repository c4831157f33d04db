"""Runs doctor's checks of the gateway on a plan that changes it, for ``plan``, ``apply`` and its dry run alike."""

from typing import Final

from kvtierd.base.clock import unix_seconds
from kvtierd.checks import CheckContext
from kvtierd.doctor.groups.gateway import GROUP
from kvtierd.doctor.run import run_checks
from kvtierd.host.sandbox import PRIVATE_DIRECTORIES, is_sandboxed
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, Refusal
from kvtierd.settings import GatewaySettings, Settings

FILES_CHECK_ID: Final = "gateway.files"  # a gateway that fails it does not start


async def gateway_refusals(
    view: HostView, settings: Settings, inventory: Inventory, plan: NodePlan, earlier: NodePlan | None
) -> list[Refusal]:
    """Returns a refusal if the plan's gateway cannot use its key and certificate files.

    A check that cannot tell, or whose paths the daemon's sandbox hides, refuses nothing. A gateway that ``earlier`` has
    too is not checked, so that its fault does not block the changes of other units.
    """
    gateway = next((unit for unit in plan.units if unit.kind == "gateway"), None)
    if gateway is None:
        return []
    before = earlier.unit(gateway.id) if earlier is not None else None
    if before is not None and before.digest == gateway.digest:
        return []
    return await _run_as_refusals(
        view, settings, inventory, plan, {FILES_CHECK_ID}, "the gateway would not start"
    )


async def replaced_file_refusals(
    view: HostView, settings: Settings, inventory: Inventory, plan: NodePlan, has_new_certificate: bool
) -> list[Refusal]:
    """Returns why a running gateway must not be restarted with its present keys and certificate.

    Only a new certificate is checked, so that an expired one does not keep an old API key valid.
    """
    check_ids = {FILES_CHECK_ID, "gateway.certificate"} if has_new_certificate else {FILES_CHECK_ID}
    outcome = "the gateway keeps the keys that it runs with"
    refusals = await _run_as_refusals(view, settings, inventory, plan, check_ids, outcome)
    return refusals[:1]  # an empty certificate fails both checks


async def _run_as_refusals(
    view: HostView,
    settings: Settings,
    inventory: Inventory,
    plan: NodePlan,
    check_ids: set[str],
    outcome: str,
) -> list[Refusal]:
    """Runs these checks of the gateway, and returns a refusal that begins with ``outcome`` for each that fails."""
    if settings.gateway is not None and is_sandboxed(view) and _has_private_file(settings.gateway):
        check_ids = check_ids - {FILES_CHECK_ID}

    async def known_inventory() -> Inventory:
        return inventory

    async def known_plan(_: Inventory) -> NodePlan:
        return plan

    context = CheckContext(
        view, inventory=known_inventory, settings=settings, plan=known_plan, now_unix=unix_seconds()
    )
    results = await run_checks(context, [check for check in GROUP.checks if check.id in check_ids])
    return [
        Refusal(
            code=result.check.id,
            message=f"{outcome}: {result.outcome.found}",
            hint=result.outcome.fix or result.check.fix,
        )
        for result in results
        if result.severity == "fail"
    ]


def _has_private_file(gateway: GatewaySettings) -> bool:
    """Returns whether a sandbox hides one of the gateway's files: the gateway sees the host's /tmp, the daemon not."""
    paths = (gateway.api_key_file, gateway.tls_cert_file, gateway.tls_key_file)
    return any(path and path.startswith(PRIVATE_DIRECTORIES) for path in paths)
