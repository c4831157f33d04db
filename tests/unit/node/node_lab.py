"""A real ``Node`` with a fake supervisor: tests set its unit states and read the requests it recorded."""

from types import SimpleNamespace

from kvtierd.events import EventLog
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.settings import Settings


class FakeSupervisor:
    def __init__(self, group):
        self.group = group
        self.shown, self.problems, self.restarted = {}, {}, []

    def show(self, unit, state="ready", run="1", pid=1):
        self.shown[unit] = SimpleNamespace(
            id=unit, kind=unit.split("-")[0], state=state, instance=run, pid=pid, reason="exit 1",
            serving=state == "ready", since_unix_seconds=object(), group=self.group,
        )  # fmt: skip

    def views(self):
        return tuple(self.shown.values())

    def view(self, unit):
        return self.shown.get(unit)

    def set_problem(self, unit, _source, text):
        self.problems[unit] = text

    def request_restart(self, unit, _reason, *, automatic):
        self.restarted.append(unit)

    def wake(self):
        """No loop runs."""


def make_node(directory, *units, group=None):
    """With these units ready; each is named ``KIND-NAME``."""
    supervisor, off = FakeSupervisor(group), set()
    for unit in units:
        supervisor.show(unit)
    specs = tuple(UnitSpec(id=u, kind=u.split("-")[0], name=u, argv=(u,), group=group) for u in units)
    return Node(
        directory / "kvtierd.toml", Settings(pool={"dram": 1 << 30}, paths={"state": str(directory)}), None,
        EventLog(directory), None, supervisor, None, None, SimpleNamespace(off=off, is_off=lambda u, _: u in off),
        plan=NodePlan(node="a", master="a", series="emulated", units=specs),
    )  # fmt: skip


def event_kinds(node):
    return [event.kind for event in node.events.last(0)]
