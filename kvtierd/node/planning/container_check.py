"""Asks docker whether the containers of the settings can start on this host: client, daemon, access, image, mounts."""

import asyncio
import os
import re
from collections.abc import Sequence

from kvtierd.errors import HostError
from kvtierd.host.containers import docker_client
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.host.sandbox import PRIVATE_DIRECTORIES
from kvtierd.host.view import HostView
from kvtierd.plan.model import NodePlan, Note, Refusal
from kvtierd.plan.units import META_ID, engine_id
from kvtierd.settings import EngineSettings, MetaSettings, Settings

CODE_PREFIX = "docker."
NOT_ASKED = "docker.not-asked"
# Docker and podman mount these files from a directory that is named after the container.
_OWN_CONTAINER = re.compile(r"containers/([0-9a-f]{64})/\S* /etc/(?:hostname|hosts|resolv\.conf) ")


def container_sections(settings: Settings) -> dict[str, MetaSettings | EngineSettings]:
    """Returns the settings' tables that have ``runner = "docker"``, by unit id."""
    sections: dict[str, MetaSettings | EngineSettings] = {META_ID: settings.meta} if settings.has_pool else {}
    sections |= {engine_id(engine.name): engine for engine in settings.engine}
    return {unit: section for unit, section in sections.items() if section.runner == "docker"}


async def container_problems(settings: Settings, view: HostView) -> dict[str, HostError]:
    """Asks docker, and returns the first problem of each container unit that has one, by unit id.

    The units are checked at once, so a hung docker costs only one timeout.
    """
    sections = container_sections(settings)
    program = settings.node.container_client
    checks = (_find_container_problem(section, program, view) for section in sections.values())
    problems = await asyncio.gather(*checks)
    return {unit: problem for unit, problem in zip(sections, problems, strict=True) if problem is not None}


async def _find_container_problem(
    section: MetaSettings | EngineSettings, program: str, view: HostView
) -> HostError | None:
    missing_source = await _find_missing_mount_source(section, view)
    return await asyncio.to_thread(_ask_docker_for_problem, section, program, view, missing_source)


def _ask_docker_for_problem(
    section: MetaSettings | EngineSettings, program: str, view: HostView, missing_source: HostError | None
) -> HostError | None:
    """Returns the first problem with docker, the image or kvtierd's own container; else ``missing_source``.

    Inside a container with the host's pids, ``missing_source`` is ignored.
    """
    is_root = os.geteuid() == 0
    docker = docker_client(program, section.user if is_root else None, view)
    own_id = _OWN_CONTAINER.search(view.text("/proc/self/mountinfo") or "")
    try:
        docker.image(section.image or "")
        daemon_container = docker.container(own_id[1]) if own_id else None
    except HostError as error:
        if error.stable_code == "docker.denied" and not is_root:
            return HostError(
                f"docker was not asked: {error.message}", hint="Run this as root.", code=NOT_ASKED
            )
        return error
    if daemon_container is None:
        return missing_source
    if daemon_container.host_config.get("PidMode") == "host":
        return None  # the sources of mounts are the host's, and docker checks them at the start
    return HostError(
        "kvtierd runs in a container without --pid=host, so it cannot see the processes of its units' containers",
        hint="Start kvtierd's container with --pid=host --cap-add SYS_PTRACE.",
        code="docker.own-pids",
    )


async def _find_missing_mount_source(
    section: MetaSettings | EngineSettings, view: HostView
) -> HostError | None:
    """Returns an error for the first mount source or extra device that the host lacks; ``None`` also on a hang.

    Sources in ``PRIVATE_DIRECTORIES`` never count as missing.
    """
    for key in ("mounts", "extra_devices"):
        for source in (entry.partition(":")[0] for entry in getattr(section, key)):
            try:
                answer = await inspect_path(str(view.path(source)))
            except HostError, OSError:
                return None  # a mount that hangs blocks its own unit's start, and refuses no plan
            # No other error counts: docker's daemon may see what this user may not.
            if answer.is_missing and not source.startswith(PRIVATE_DIRECTORIES):
                hint = f"Create it, or correct {key} in the settings."
                return HostError(f"{source} of {key} is not on this host", hint=hint, code="docker.no-mount")
    return None


def with_container_problems(plan: NodePlan, problems: dict[str, HostError]) -> NodePlan:
    """Returns the plan with its units' container problems as refusals, or as notes if docker was not asked."""
    by_message = {
        error.message: Refusal(code=error.stable_code, message=error.message, hint=error.hint)
        for unit, error in problems.items()
        if plan.unit(unit) is not None
    }
    notes = _as_notes([refusal for refusal in by_message.values() if refusal.code == NOT_ASKED])
    refusals = [refusal for refusal in by_message.values() if refusal.code != NOT_ASKED]
    return plan.model_copy(update={"refusals": (*refusals, *plan.refusals), "notes": (*plan.notes, *notes)})


def with_docker_refusals_as_notes(plan: NodePlan) -> NodePlan:
    """Returns the plan with docker's refusals turned into notes.

    This is for settings that are in force anyway, so that their other units can run.
    """
    of_docker = [refusal for refusal in plan.refusals if refusal.code.startswith(CODE_PREFIX)]
    others = tuple(refusal for refusal in plan.refusals if refusal not in of_docker)
    return plan.model_copy(update={"refusals": others, "notes": (*plan.notes, *_as_notes(of_docker))})


def _as_notes(refusals: Sequence[Refusal]) -> list[Note]:
    return [
        Note(code=refusal.code, message=f"{refusal.message}. {refusal.hint}".strip()) for refusal in refusals
    ]
