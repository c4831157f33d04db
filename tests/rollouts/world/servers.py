"""What the units of a host answer over HTTP."""

import asyncio
from urllib.parse import urlsplit

from tests.rollouts.world.clients import gateway_metrics, listed_workers


async def answer_request(run, path):
    """Returns the body as text or as JSON values."""
    world = run.host.world
    if run.kind == "meta":
        return world.pool.answer_meta_request(path)
    if run.kind == "gateway":
        return _answer_as_gateway(run, path)
    if run.kind == "door":
        return {}
    return await _answer_as_engine(run, path)


async def _answer_as_engine(run, path):
    if path == "/metrics":
        return {
            "running": int(run.is_stuck),
            "waiting": 0,
            "progress": run.generated_tokens,
            "responses": run.responses,
        }
    if path == "/flush" and not run.is_stuck:
        run.host.world.trace(f"  {run} is flushed")
        for part in (run, *run.partners):
            part.has_wrong_blocks = False
    if path == "/v1/completions":
        while run.is_stuck and run.is_running:
            await asyncio.sleep(1)
        run.generated_tokens += 1
    return {}


def _answer_as_gateway(run, path):
    """Answers as the relay does. It routes to each listed worker that listens."""
    if path == "/metrics":
        return gateway_metrics(run)
    if path != "/workers":
        return {}
    workers = [
        worker
        | {"labels": {"smg.ai/discovery-id": worker["id"]}, "load": 0}
        | {"status": "ready" if _passes_health_check(run.host, worker["url"]) else "pending"}
        for worker in listed_workers(run)
    ]
    return {"workers": workers}


def _passes_health_check(gateway_host, url):
    address = urlsplit(url)
    hosts = gateway_host.world.hosts.values()
    host = next((host for host in hosts if host.address == address.hostname), gateway_host)
    return host.listener_on(address.port) is not None
