"""A prefill, a decode and one other engine on one node, each with a copy of the model, and the real controller."""

import asyncio
import json
import os
from types import SimpleNamespace
from unittest import mock

from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.engines import identity
from kvtierd.engines.load_check import LoadCheck
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.plan.model import IDENTITY_FILE_NAME, IDENTITY_MARK, KeyPlan
from kvtierd.plugins import PluginSet
from tests.support.mocks import mock_of
from tests.support.node_lab import change_plan, make_node, set_settings, unit_spec

P, D, OTHER = UNITS = ("kvtier-engine-p", "kvtier-engine-d", "kvtier-engine-other")
TENSOR_BYTES = 50_000
HEADER = json.dumps({"embeddings": {"data_offsets": [0, TENSOR_BYTES]}}).encode()


class KeysLab:
    def __init__(self, directory, monkeypatch):
        monkeypatch.setattr(identity, "POLL_SECONDS", 0.0)
        self._monkeypatch = monkeypatch
        self.files = {unit: directory / unit / "model.safetensors" for unit in UNITS}
        for file in self.files.values():
            file.parent.mkdir()
        self.write("old", *UNITS)
        specs = [
            unit_spec(unit, argv=(IDENTITY_MARK,), plugin="x", kv_keys=KeyPlan(weights=(str(file.parent),)))
            for unit, file in self.files.items()
        ]
        drivers = {"x": SimpleNamespace(pool_options=("--pool",))}
        self.node = make_node(directory, *specs, plugins=mock_of(PluginSet, drivers=drivers))
        roles = {"p": "prefill", "d": "decode", "other": "both"}
        set_settings(
            self.node, engine=[{"name": n, "plugin": "x", "model": "/m", "role": r} for n, r in roles.items()]
        )
        self.supervisor = self.node.supervisor
        for unit in UNITS:
            self.supervisor.show(unit, "stopped", pid=None)
        self.started = {}
        self.attached = []
        self._runs = 0
        self.start_daemon()

    def start_daemon(self):
        self.store = IdentityStore(self.node.state_dir, print)
        loads = mock.create_autospec(LoadCheck, instance=True, spec_set=True)
        self.keeper = identity.IdentityController(self.node, self.store, loads, self._attach)

    async def _attach(self, unit, _wait_seconds):
        spec = self.node.plan.unit(unit)
        self.attached += [self.store.fill_call(spec, call).body for call in spec.talk.l3_attach]
        self.node.detached.set_detached(unit, None)

    @property
    def identities(self):
        """What each engine was started with."""
        return {unit: spec.argv[-1] for unit, spec in self.started.items()}

    def identity_for_guard(self, unit):
        """What the engine's guard would put into the keys now, or ``None``."""
        file = self.node.state_dir / "engines" / self.node.plan.unit(unit).name / IDENTITY_FILE_NAME
        return json.loads(file.read_text())["identity"] if file.exists() else None

    def change(self, unit, **fields):
        units = [each.model_copy(update=fields) if each.id == unit else each for each in self.node.plan.units]
        change_plan(self.node, units=tuple(units))

    async def sample(self, unit):
        return await self.store.sample(self.node.plan.unit(unit).kv_keys, None)

    def hear(self, part, nodes=("a", "b")):
        """Makes OTHER an engine with this part on node b; with ``None``, that node is silent."""
        self._monkeypatch.setattr(
            type(self.node), "spanned_nodes", lambda _, spec: nodes if spec.id == OTHER else ()
        )
        facts = {"b": facts_from_wire(facts_to_wire(NodeFacts("b", engine_keys=(part,))))} if part else {}
        self.node.membership = SimpleNamespace(
            name="a",
            is_clustered=True,
            peer_facts=lambda _: facts,
            network=SimpleNamespace(send_heartbeats=lambda _: asyncio.sleep(0)),
        )

    def write(self, text, *units):
        for unit in units:
            data = text.encode().ljust(TENSOR_BYTES)
            self.files[unit].write_bytes(len(HEADER).to_bytes(8, "little") + HEADER + data)

    def edit_row(self, unit):
        """Changes bytes that no sample has."""
        with self.files[unit].open("r+b") as file:
            os.pwrite(file.fileno(), b"edited", TENSOR_BYTES // 4)

    async def start(self, *units):
        for unit in units:
            self.supervisor.show(unit, "starting", pid=None)
            self.started[unit] = await self.keeper.prepare(self.node.plan.unit(unit))
        for unit in units:
            self._runs += 1
            self.supervisor.show(unit, run=str(self._runs))

    async def start_with(self, **keys):
        """Starts OTHER with these fields in its plan of keys, and returns its identity."""
        self.change(OTHER, kv_keys=KeyPlan(**{"weights": (str(self.files[OTHER].parent),)} | keys))
        await self.start(OTHER)
        return self.identities[OTHER]

    async def check_keys(self):
        self.keeper.run_round(self.node.plan)
        jobs = [*self.keeper._checks.values(), *self.keeper._late._jobs.values()]
        await asyncio.gather(*(job.wait() for job in jobs if job.busy))

    async def settle(self):
        """Carries out the restarts that cannot wait until none is asked for, and returns them."""
        restarted = []
        for _ in range(8):
            await self.check_keys()
            urgent = [r for r in self.node.restarts.requests if r.is_pending and r.urgent]
            due = [restart.unit for restart in urgent]
            for restart in urgent:
                restart.mark_ended("done", "")
                self.supervisor.change(restart.unit, state="stopping")
            if due:
                self.keeper.run_round(self.node.plan)
            await self.start(*due)
            restarted += due
        assert not due
        return sorted(restarted)
