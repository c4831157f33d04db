"""A real ``Node`` with a fake supervisor: tests set its unit states and read the requests it recorded."""

import dataclasses
from pathlib import Path
from types import SimpleNamespace

from kvtierd.base.events import EventLog
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.restart_queue import RestartQueue
from kvtierd.node.state import Node, PlanState
from kvtierd.plan.model import MetaAddress, NodePlan, UnitSpec
from kvtierd.plugins import load_plugins
from kvtierd.pool.link import PoolLink
from kvtierd.settings import Settings, load_settings
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

META_ADDRESS = MetaAddress(
    server_meta_url="tcp://127.0.0.1:5001",
    server_config_store_url="tcp://127.0.0.1:6001",
    client_meta_url="tcp://127.0.0.1:5000",
    client_config_store_url="tcp://127.0.0.1:6000",
    metrics_url="http://127.0.0.1:8000",
)


def unit_spec(unit, **fields):
    """The spec of a unit named ``[kvtier-]KIND-NAME``."""
    kind, name = unit.removeprefix("kvtier-").split("-", 1)
    return UnitSpec(**{"id": unit, "kind": kind, "name": name, "argv": (unit,)} | fields)


class FakeSupervisor:
    def __init__(self, group):
        self.group = group
        self.shown, self.problems, self.digests = {}, {}, {}
        self.restarted, self.calls = [], []
        self.wakes = self._changes = 0

    def show(self, unit, state="ready", run="1", pid=1, reason="exit 1", **fields):
        spec = unit_spec(unit)
        self._changes += 1
        self.shown[unit] = UnitView(
            id=unit, kind=spec.kind, name=spec.name, state=UnitState(state), instance=run, pid=pid, reason=reason,
            serving=state == "ready", since_unix_seconds=float(self._changes), group=self.group, restarts=0,
            next_try_in_seconds=None, last_lines=(), stale=False, last_exit=None, **fields,
        )  # fmt: skip

    def change(self, unit, **fields):
        if "state" in fields:
            fields["state"] = UnitState(fields["state"])
        self.shown[unit] = dataclasses.replace(self.shown[unit], **fields)

    def run(self, specs):
        """Exactly these units run."""
        self.shown, self.digests = {}, {spec.id: spec.digest for spec in specs}
        for unit in self.digests:
            self.show(unit)

    def views(self):
        return tuple(self.shown.values())

    def instance(self, unit_id):
        view = self.view(unit_id)
        return view and view.instance

    async def refresh_lines(self):
        pass

    def view(self, unit):
        return self.shown.get(unit)

    def running_digests(self):
        return self.digests

    def runs_other_spec(self, unit):
        return self.shown[unit].stale

    def digests_of_down_units(self):
        return {}

    def running_spec(self, planned):
        return planned

    def set_problem(self, unit, _source, text, **_options):
        self.problems[unit] = text

    def has_problem(self, unit, _source):
        return bool(self.problems.get(unit))

    def request_restart(self, unit, _reason, *, automatic=False):
        self.restarted.append(unit)

    def request_start(self, unit):
        self.calls.append(("start", unit))

    def request_stop(self, unit, *, persist=True):
        self.calls.append(("stop", unit, persist))

    def set_suspended(self, unit, why):
        self.calls.append(("suspend", unit, why))

    def is_suspended(self, _unit):
        return False

    async def kill_now(self, unit):
        self.calls.append(("kill", unit))

    def wake(self):
        self.wakes += 1


class FakeBackend:
    """Every unit has printed ``output``."""

    name = "shim"
    output = ()

    follow = None

    async def tail(self, _unit, lines=20):
        return list(self.output[-lines:])


def make_node(directory, *units, group=None, **fields):
    """Node ``a`` with these units (ids or specs) planned and ready; ``fields`` go to the constructor of ``Node``."""
    specs = tuple(unit_spec(u, group=group) if isinstance(u, str) else u for u in units)
    supervisor = FakeSupervisor(group)
    supervisor.run(specs)
    usual = {
        "settings_file": directory / "kvtierd.toml",
        "settings": Settings(
            pool={"dram": 1 << 30}, paths=dict.fromkeys(("state", "runtime", "logs"), str(directory))
        ),
        "plugins": None,
        "events": EventLog(directory),
        "backend": FakeBackend(),
        "supervisor": supervisor,
        "restarts": RestartQueue(supervisor.view),
        "plan": NodePlan(node="a", master="a", series="emulated", units=specs),
        "plan_state": PlanState.COMPLETE,
    }
    return Node(**usual | fields)


def make_pool(node, keeper=None, endpoint=None, status=None):
    """The node's link to its pool, with stand-ins for the parts that talk to other processes."""
    pool = PoolLink(node)
    pool.controller, pool.endpoint, pool.status = keeper, endpoint, status
    return pool


def make_applier(node):
    """As a daemon that has just started has it."""
    node.plan_state = PlanState.NOT_TRIED
    return SettingsApplier(node, PoolLink(node).follow_plan)


def join_cluster(node, leadership, /, *, coordinator=(), **network):
    """Makes the node a member of a cluster whose coordinator and network are stand-ins, with these attributes."""
    cache = SimpleNamespace(newest=None, age_seconds=lambda: 0.5)
    usual = {
        "node": "a",
        "links": {},
        "problem": "",
        "mismatches_by_peer": dict,
        "too_old_peers": list,
        "leader_cache": cache,
    }
    usual |= {"settings": node.settings.cluster, "link": lambda name: node.membership.network.links[name]}
    node.membership.join(
        SimpleNamespace(
            coordinator=SimpleNamespace(leadership=leadership, **dict(coordinator)),
            network=SimpleNamespace(**usual | network),
            security=SimpleNamespace(problem="", own_certificate=None, validity_problems=list),
        )
    )


def node_from_file(file):
    """A node with these settings and the installed plugins, before its first plan."""
    settings = load_settings(file)
    return make_node(
        Path(settings.paths.state),
        settings_file=file,
        settings=settings,
        plugins=load_plugins(),
        plan=None,
        plan_state=PlanState.NOT_TRIED,
    )


def set_settings(node, **sections):
    """Replaces the settings; the node keeps its directories."""
    node.settings = Settings(**{"pool": {"dram": 1 << 30}, "paths": node.settings.paths} | sections)


def change_plan(node, **fields):
    node.plan = node.plan.model_copy(update=fields)


def event_kinds(node):
    return [event.kind for event in node.events.last(0)]


def event_messages(node, kind):
    return [event.message for event in node.events.last(0) if event.kind == kind]
