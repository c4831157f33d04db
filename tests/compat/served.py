"""What kvtierd's exporter and the reference engine serve over HTTP: routes, metrics, the fields of /status.json."""

import json
from typing import Any

from aiohttp.test_utils import TestClient, TestServer
from kvtierd_refengine.app import EngineServer
from kvtierd_refengine.l3store import BlockStore
from kvtierd_refengine.options import parse_command_line
from prometheus_client.parser import text_string_to_metric_families

from kvtierd.base.http import http_request
from kvtierd.daemon.export.exporter import Exporter, ListenAddress
from tests.compat.json_fields import json_fields
from tests.support.full_snapshot import full
from tests.support.mocks import mock_of

PAGES = ("/", "/metrics", "/status.json")
WORDS = {"bound", "state", "tier", "window"}  # labels whose values are kvtierd's own words


async def exporter() -> dict[str, Any]:
    """Of a node with everything in it."""
    served = Exporter(full)
    port = await served.start(ListenAddress("127.0.0.1", 0))
    try:
        served.refresh()
        pages = {path: await http_request(f"http://127.0.0.1:{port}{path}") for path in PAGES}
    finally:
        await served.close()
    return {
        "routes": [f"GET {path}" for path, answer in pages.items() if answer.status == 200],
        "metrics": _metrics(pages["/metrics"].body.decode()),
        "status.json": json_fields(json.loads(pages["/status.json"].body)),
    }


async def reference_engine() -> dict[str, Any]:
    """With a pool that takes everything."""
    pool = mock_of(BlockStore)
    pool.open.return_value = pool.register.return_value = pool.close.return_value = 0
    options = parse_command_line(["--preset=tiny", "--block-size=16", "--max-model-len=256", "--l1=2MiB"])
    engine = EngineServer(options, pool)
    async with TestClient(TestServer(engine.app)) as client:
        await engine.load()
        try:
            metrics = _metrics(await (await client.get("/metrics")).text())
        finally:
            await engine.close()
    routes = [f"{r.method} {r.resource.canonical}" for r in engine.app.router.routes() if r.method != "HEAD"]
    return {"routes": sorted(routes), "metrics": metrics}


def _metrics(text: str) -> dict[str, Any]:
    """Kind and labels of each; of a label whose values are fixed words, the words."""
    found = {}
    for family in text_string_to_metric_families(text):
        if family.name.startswith("process_") or family.name.endswith("_created"):
            continue  # the client library's own
        labels: dict[str, set[str]] = {}
        for sample in family.samples:
            for label, value in sample.labels.items():
                words = {value} if label in WORDS and family.name != "kvtierd_policy_actions" else set()
                labels.setdefault(label, set()).update(words)
        name = family.name + ("_total" if family.type == "counter" else "")
        found[name] = {
            "kind": family.type,
            "labels": {label: sorted(words) for label, words in labels.items()},
        }
    return found
