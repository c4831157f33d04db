"""Invariants 8 and 9: the status is not green while a model's clients all fail, and no outage is made up."""

import asyncio

from kvtierd.traffic.outage import FORGET_SECONDS
from tests.rollouts.judge.progress import members_of
from tests.rollouts.world.clients import NO_CONNECTION
from tests.rollouts.world.world import TRAFFIC_SECONDS

OUTAGE_SECONDS = 60.0
MIN_REQUESTS = 20  # in that time
MIN_FAILURES = 10  # of a model's real clients, before any outage may be reported
# Clients that cannot connect show in no metric, and are given up. The product's count may begin a minute earlier.
UNSEEN_SECONDS = FORGET_SECONDS - 60.0
CHECK_SECONDS = 5.0
CHECK_OUTAGE_SECONDS = 10.0


async def watch_status(world, operator):
    """Asks all nodes for their status whenever a model's clients have all failed for a minute."""
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        for model in world.clients.answers.keys() - world.clients.retired_models:
            if not _have_all_failed(world, model) or not _have_daemons_run(world):
                continue
            statuses = [await operator.status(host) for host in members_of(world)]
            if any(status.problems for status in statuses):
                continue
            await asyncio.sleep(TRAFFIC_SECONDS)  # the status may show a recovery before the next request
            if _have_all_failed(world, model):
                world.violate(
                    "8", f"all clients of {model} have failed for a minute, and no node has a problem"
                )


def check_outage(world):
    """Is called ``CHECK_OUTAGE_SECONDS`` after a daemon has reported an outage, since a removal is reported at once."""
    statuses = [
        status for model in world.clients.answers for status in _recent(world, model, 1.5 * OUTAGE_SECONDS)
    ]
    if sum(status != "200" for status in statuses) < MIN_FAILURES:
        world.violate("9", "an outage was reported, although only the scanner was turned away")


def _recent(world, model, seconds):
    answers = world.clients.answers[model]
    return [status for at_seconds, status in answers if world.now_seconds - at_seconds <= seconds]


def _have_all_failed(world, model):
    statuses = _recent(world, model, OUTAGE_SECONDS)
    was_served = any(status == "200" for _, status in world.clients.answers[model])
    is_unseen = set(_recent(world, model, UNSEEN_SECONDS)) == {NO_CONNECTION}
    return was_served and not is_unseen and len(statuses) >= MIN_REQUESTS and "200" not in statuses


def _have_daemons_run(world):
    """Whether every daemon has been there to see the last minute."""
    hosts = members_of(world)
    return all(h.has_daemon and world.now_seconds - h.daemon_started_seconds >= OUTAGE_SECONDS for h in hosts)
