"""The exporter of a running node: it follows the settings, and a fault costs the page and nothing else."""

import asyncio
import json
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvtierd.base.http import http_request
from kvtierd.base.problems import Problem
from kvtierd.base.wording import with_unit_names
from kvtierd.cluster.leadership import LeadershipState
from kvtierd.control.messages import message_dict
from kvtierd.daemon.component_table import Component, ComponentTable, Topic
from kvtierd.daemon.export import server as server_module
from kvtierd.daemon.export.server import MetricsServer
from kvtierd.daemon.node_parts import PlanPart
from kvtierd.daemon.report import PolicyDecisions
from kvtierd.daemon.status import StatusCollector
from kvtierd.daemon.verbs.service import NodeVerbs
from kvtierd.engines.identity import IdentityController
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.observe.observer import Observer
from kvtierd.observe.snapshot import Snapshot
from kvtierd.pool.copies.monitor import CopyMonitor
from kvtierd.rollout.edited_options import EditedOptions
from kvtierd.rollout.restart_record import RestartRecord
from kvtierd.traffic.monitor import TrafficMonitor
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    event_messages,
    join_cluster,
    make_node,
    make_pool,
    set_settings,
)
from tests.support.ports import free_port


@pytest.fixture
def taken() -> Iterator[socket.socket]:
    """A port of somebody else."""
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        yield other


class ServerDriver:
    """Runs the rounds of a node's metrics server by hand."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = 100.0
        monkeypatch.setattr(server_module, "monotonic_seconds", lambda: self.clock)
        monkeypatch.setattr(server_module, "unix_seconds", lambda: 1e9)
        self.node = make_node(directory, plan_problem=Problem("a.b", "a problem"))
        table = ComponentTable()
        part = SimpleNamespace(problems=PlanPart(self.node, "").problems, notes=lambda: ["a note"])
        table.fill([Component(name="plan", part=part, topic=Topic.PLAN)])
        self.status = StatusCollector(
            node=self.node,
            table=table,
            pool=make_pool(self.node),
            copies=mock_of(CopyMonitor, is_failing=False),
            keys=mock_of(IdentityController),
            gateway=mock_of(GatewayMembership, status=lambda: None),
            observer=mock_of(Observer, build_snapshot=lambda: Snapshot(0.0, "")),
            edited_options=mock_of(EditedOptions),
            restart_record=RestartRecord(self.node, print),
            settings_watch=SettingsWatch(self.node),
            gateway_keys=GatewayKeys(self.node),
            multi_host=mock_of(MultiHostEngines, other_parts=lambda _: {}),
            traffic=mock_of(TrafficMonitor, table=list, outages=list),
            decisions=PolicyDecisions,
            is_blocked=lambda _: False,
        )
        self.metrics_server = MetricsServer(
            self.node, self.status.read, lambda: None, lambda: {("pool-small", "done"): 2}
        )

    async def round(self, *, later: float = 1.0) -> None:
        self.clock += later
        self.metrics_server.run_round()
        await self.metrics_server._rebind_job.wait()

    async def listen(self, address: str, **more: Any) -> None:
        set_settings(self.node, observe={"exporter": address, **more})
        await self.round()


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    made = ServerDriver(tmp_path, monkeypatch)
    yield made
    await made.metrics_server.close()


async def answers(port: int) -> bool:
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    status = await reader.readline()
    writer.close()
    return b" 200 " in status


async def test_it_listens_and_moves_with_the_settings(server: ServerDriver) -> None:
    first, second = free_port(), free_port()
    await server.listen(f"127.0.0.1:{first}")
    assert await answers(first)
    await server.round()
    assert event_messages(server.node, "exporter.listens") == [InOrder(f"http://127.0.0.1:{first}/")], "once"
    await server.listen(f"127.0.0.1:{second}")
    assert (await answers(first), await answers(second)) == (False, True)
    await server.listen("off")
    assert not await answers(second)
    await server.round(later=100.0)
    assert (server.metrics_server.problem, len(event_messages(server.node, "exporter.listens"))) == (None, 2)
    await server.listen(f"127.0.0.1:{second}")
    assert await answers(second)


async def test_a_port_that_is_taken_is_said_once_and_tried_again(
    server: ServerDriver, taken: socket.socket
) -> None:
    port = taken.getsockname()[1]
    await server.listen(f"127.0.0.1:{port}")
    for _ in range(5):
        await server.round(later=31.0)
    (said,) = event_messages(server.node, "exporter.failed")
    assert f"cannot listen on 127.0.0.1:{port}" in said
    assert server.metrics_server.problem.text == InOrder("listen", f"127.0.0.1:{port}")
    taken.close()
    await server.round(later=1.0)
    assert server.metrics_server.problem, "not at once: a port is not asked for in every round"
    await server.round(later=31.0)
    assert server.metrics_server.problem is None
    assert await answers(port)


async def test_a_port_that_is_taken_does_not_keep_it_from_another(
    server: ServerDriver, taken: socket.socket
) -> None:
    port = free_port()
    await server.listen(f"127.0.0.1:{taken.getsockname()[1]}")
    await server.listen(f"127.0.0.1:{port}")
    assert (server.metrics_server.problem, await answers(port)) == (None, True)


async def test_certificates_that_cannot_be_used_are_said(server: ServerDriver) -> None:
    port = free_port()
    await server.listen(f"127.0.0.1:{port}", tls={"ca": "/no/ca", "cert": "/no/cert", "key": "/no/key"})
    (said,) = event_messages(server.node, "exporter.failed")
    assert "certificates cannot be used" in said
    assert server.metrics_server.problem.text == InOrder("certificates")
    assert not await answers(port), "and not without them"


async def test_a_fault_of_ours_is_said_too(server: ServerDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: Any, **__: Any) -> None:
        raise ZeroDivisionError("by zero")

    with monkeypatch.context() as patch:
        patch.setattr(server_module, "Exporter", broken)
        await server.listen(f"127.0.0.1:{(port := free_port())}")
        await server.round(later=31.0)
    assert event_messages(server.node, "exporter.failed") == [
        InOrder("internal", "ZeroDivisionError", "by zero")
    ]
    assert server.metrics_server.problem.text == InOrder("internal", "ZeroDivisionError", "by zero")
    await server.round(later=31.0)
    assert await answers(port)


async def test_what_is_shown_is_the_node_now(server: ServerDriver) -> None:
    join_cluster(server.node, LeadershipState("follower", 4, "b"))
    server.node.set_paused("")
    for number in range(60):
        server.node.events.add("info", "x", f"{number}")
    shown = server.metrics_server.collect()
    assert (shown.cluster.master, shown.cluster.epoch, shown.cluster.paused) == ("b", 4, True)
    assert (len(shown.events), shown.problems) == (50, server.status.read().problems)
    assert "a problem" in [problem.text for problem in shown.problems]
    assert shown.actions == {("pool-small", "done"): 2}


async def test_closing_closes_the_port(server: ServerDriver) -> None:
    await server.listen(f"127.0.0.1:{(port := free_port())}")
    await server.metrics_server.close()
    assert not await answers(port)


async def test_the_page_has_the_units_problems_and_notes_of_the_status(server: ServerDriver) -> None:
    supervisor = server.node.supervisor
    supervisor.show("kvtier-engine-a", "failed")
    supervisor.change("kvtier-engine-a", last_lines=("a prompt",))
    supervisor.show("kvtier-meta-main", "stopped")
    supervisor.is_suspended = lambda unit: unit == "kvtier-meta-main"
    server.status.observer.build_snapshot = lambda: Snapshot(0.0, "", problems=("hits is -1",))
    unused = dict.fromkeys(("pool", "gateway", "operations", "l3", "hit_proofs", "reload", "preview"))
    port = free_port()
    await server.listen(f"127.0.0.1:{port}")

    status = message_dict(await NodeVerbs(server.node, status=server.status, **unused).status())
    page = json.loads((await http_request(f"http://127.0.0.1:{port}/status.json")).body)

    assert [unit.pop("last_lines") for unit in status["units"]] == [[], ["a prompt"]]
    assert page["units"] == status["units"]
    assert [unit["suspended"] for unit in page["units"]] == [True, False]
    for key in ("problems", "notes", "ignored_figures"):
        assert status[key]
        assert page[key] == [with_unit_names(text) for text in status[key]]
