"""The operator: edits files, calls the daemons' verbs, and tells the judge what was asked for."""

import asyncio
import re

import grpc

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.v1.control_pb2_grpc import ControlStub
from kvtierd.control.wire import unpack_error
from tests.rollouts.judge.progress import slots_of
from tests.rollouts.judge.wishes import NOTICE_SECONDS
from tests.rollouts.world.grpc_wire import GrpcStandIn
from tests.rollouts.world.runs import service_of

CALL_SECONDS = 120.0
_ACTIONS = {
    "start": pb.ControlUnitRequest.ACTION_START,
    "stop": pb.ControlUnitRequest.ACTION_STOP,
    "restart": pb.ControlUnitRequest.ACTION_RESTART,
}
# The answer to a restart that has been queued.
_RESTART_WAITS = "unit.restart-waits"


class Operator:
    def __init__(self, world):
        self._world = world
        self._judge = world.judge
        self._grpc_api = GrpcStandIn(world.network, "operator", world.loop)

    async def call(self, host, verb, request, before_each_try=lambda: None):
        """Returns the reply, or the daemon's ``KvtierError``. While the daemon is down or plans, it tries again."""
        stub = ControlStub(self._grpc_api.insecure_channel(f"control of {host.name}"))
        while True:
            try:
                status = await stub.Status(pb.StatusRequest(), timeout=CALL_SECONDS)
                if not status.planning and status.units:
                    before_each_try()
                    return await getattr(stub, verb)(request, timeout=CALL_SECONDS)
                if verb == "Reload" and not status.planning:
                    return await stub.Reload(request, timeout=CALL_SECONDS)
            except grpc.aio.AioRpcError as error:
                if refusal := unpack_error(error.trailing_metadata()):
                    self._world.trace(f"  {verb} on {host.name}: {refusal.one_line()}")
                    return refusal
                if error.code() != grpc.StatusCode.UNAVAILABLE:
                    raise
            await asyncio.sleep(0.5)

    async def status(self, host):
        return await self.call(host, "Status", pb.StatusRequest())

    def slots_on(self, host):
        return [slot for slot_host, slot in slots_of(self._world) if slot_host is host]

    def write(self, host, **values):
        for slot in self.slots_on(host):
            # A halted restart is dropped when its change is replaced, and needs another apply or restart.
            if self._judge.failures.has_failed(service_of(slot)):
                self._judge.wish(host, slot).owe_nothing()
        host.settings.values |= values
        host.write_settings()
        self._judge.edited_seconds[host.name] = self._world.now_seconds
        if "W" in values:
            self._judge.linked_seconds[host.name] = self._world.now_seconds
        for slot in self.slots_on(host):
            self._judge.wish(host, slot).accept_written_values(host)

    async def reload(self, host):
        return await self.call(host, "Reload", pb.ReloadRequest())

    async def apply(self, host, retired_names=()):
        def ask():
            for slot in filter(lambda slot: self._may_be_stale(host, slot), self.slots_on(host)):
                self._judge.wish(host, slot).asked_seconds = self._world.now_seconds

        ask()  # a daemon that starts meanwhile acts on a rename by itself
        reply = await self.call(
            host, "Reload", pb.ReloadRequest(restart_changed=True, retired_names=retired_names), ask
        )
        if isinstance(reply, pb.ReloadReply):
            # What an old record lacks counts as equal, so no apply brings an edit from before the upgrade.
            is_config_old = (
                self._judge.failures.values_at_upgrade.get((host, "C")) == host.settings.values["C"]
            )
            for slot in self.slots_on(host):
                self._judge.wish(host, slot).owe_values(host, "XYP" if is_config_old else "XYCP")
        return reply

    def _may_be_stale(self, host, slot):
        run = host.backend.last_runs.get(slot)
        if run is None or not run.serves or not run.values.items() <= host.settings.values.items():
            return True
        return self._judge.edited_seconds[host.name] >= run.started_seconds - NOTICE_SECONDS

    async def _shown_name(self, host, slot):
        """Returns the name that ``status`` has for the unit. A renamed engine keeps its old one until its turn."""
        shown = [unit.id.removeprefix("kvtier-engine-") for unit in (await self.status(host)).units]
        return max((each for each in shown if each.replace("-new", "") == slot), default=slot)

    async def control(self, host, action, slot, flags=(), *, is_advised=False):
        """Runs ``kvtierctl ACTION UNIT FLAGS`` without waiting for the unit."""
        wish = self._judge.wish(host, slot)
        unit = host.settings.names.get(slot) or {"pool": "pool-0", "meta": "meta-main"}[slot]
        if action == "restart" and unit.endswith("-new"):
            unit = await self._shown_name(host, slot)
        options = {flag.removeprefix("--").replace("-", "_"): True for flag in flags}
        if not all(name in pb.ControlUnitRequest.DESCRIPTOR.fields_by_name for name in options):
            options = {"force": True}  # the only flag of an older daemon

        def ask():
            run = host.backend.last_runs.get(slot)
            is_down = run is None or not run.is_active or wish.is_stopped
            if action == "stop":
                wish.is_stopped = True
                wish.owe_nothing()
                self._judge.turns.end((self._world.layout.hosts_of(host.name, slot)[0], slot))
            elif action == "restart" or is_down:
                wish.asked_seconds = self._world.now_seconds
                wish.starts_freely |= is_down and not is_advised
                wish.skips_turn |= wish.is_stopped or not options.keys().isdisjoint({"force", "now"})
                wish.ignores_halt |= not options.keys().isdisjoint({"force", "ignore_halt"})
                wish.is_advised = is_advised
                wish.is_stopped = False

        request = pb.ControlUnitRequest(unit=unit, action=_ACTIONS[action], **options)
        reply = await self.call(host, "ControlUnit", request, ask)
        is_accepted = isinstance(reply, pb.ControlUnitReply) or reply.stable_code == _RESTART_WAITS
        if action == "restart" and is_accepted:
            wish.restart_seconds = self._world.now_seconds
            wish.owe_values(host, "W")

    async def follow_advice(self, host):
        """Types the commands for this host's engines that ``status`` gives for healing by hand."""
        for problem in (await self.status(host)).problems:
            commands = problem.partition("by hand:")[2]
            for flags, name in re.findall(
                r"kvtierctl restart((?: --[\w-]+)*) (?:engine-)?([\w-]+)", commands
            ):
                self._world.trace(f"  status advises: restart{flags} {name}")
                await self.control(host, "restart", name.replace("-new", ""), flags.split(), is_advised=True)
