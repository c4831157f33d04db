"""The steps of a script. Each public method is one, and gets the step's words."""

import asyncio
import copy
import re

from google.protobuf import text_format

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.history.reading import read_history
from tests.rollouts.judge.progress import members_of, unexplained_work
from tests.rollouts.layout import MISTAKES, model_path
from tests.rollouts.operator import Operator
from tests.rollouts.world.driver import FAILED_LOAD_LINE
from tests.rollouts.world.old_release import strip_newer_fields

EXPECTATION = "expectation"


class Steps:
    """``hosts`` has a letter for each host, as in ``ab``. A step leaves out removed hosts and removed engines."""

    def __init__(self, world):
        self.operator = Operator(world)
        self._world = world
        self._judge = world.judge
        self._before_mistake = {}  # by host: its settings

    async def run(self, line):
        self._world.trace(f"> {line}")
        name, *words = line.split()
        result = getattr(self, name.replace("-", "_"))(*words)
        if asyncio.iscoroutine(result):
            await result

    def _hosts(self, hosts, slot=None):
        members = [self._world.hosts[name] for name in hosts if name in self._world.master.settings.peers]
        return [host for host in members if slot is None or slot in self.operator.slots_on(host)]

    def _runs(self, hosts, slot):
        return [run for host in self._hosts(hosts) for run in host.backend.running() if run.slot == slot]

    async def wait(self, seconds):
        await asyncio.sleep(float(seconds))

    # -- the operator

    def edit(self, hosts, *assignments):
        """Writes values such as ``X=1``, and does not tell the daemon."""
        for host in self._hosts(hosts):
            self.operator.write(host, **dict(assignment.split("=") for assignment in assignments))

    def write_key(self, hosts, key):
        """Writes the engines' API key, and does not tell the daemon."""
        for host in self._hosts(hosts):
            host.settings.api_key = key
            self.edit(host.name)

    def misspell(self, hosts):
        """Makes the settings file invalid, until the next step that writes it."""
        for host in self._hosts(hosts):
            host.settings_file.write_text(host.settings_file.read_text().replace("series =", "serise ="))

    async def apply(self, hosts, *assignments):
        for host in self._hosts(hosts):
            self.edit(host.name, *assignments)
            await self.operator.apply(host)

    async def reload(self, hosts, *assignments):
        for host in self._hosts(hosts):
            self.edit(host.name, *assignments)
            await self.operator.reload(host)

    async def link(self, hosts, weights):
        """Points the links at other weights, and restarts the engines that the operator has not stopped."""
        self.edit(hosts, f"W={weights}")
        for host in self._hosts(hosts):
            for slot in host.settings.names:
                if not self._judge.wish(host, slot).is_stopped:
                    await self.operator.control(host, "restart", slot)

    async def rename(self, hosts, slot):
        for host in self._hosts(hosts, slot):
            host.settings.names[slot] += "-new"
            wish = self._judge.wish(host, slot)
            wish.starts_freely |= wish.is_stopped
            if wish.is_stopped:
                self._judge.stopped_runs.add(host.backend.last_runs[slot])  # it may still be draining
            wish.is_stopped = False  # the stop was of the old name
            await self.apply(host.name)

    async def drop(self, hosts, slot):
        """Takes an engine out of the settings."""
        for host in self._hosts(hosts, slot):
            self._judge.wish(host, slot).is_stopped = True
            self._judge.turns.end((host.name, slot))
            del host.settings.names[slot]
            await self.apply(host.name)

    async def replicas(self, name, model, *lines):
        """Applies lines such as ``devices=[[0],[2]]`` in the model's table. The last word lists the expected names."""
        host = self._world.hosts[name]
        *host.settings.device_lines[model], expected_names = lines
        devices = re.findall(r"\d+", lines[0])
        names = dict(zip((model + device for device in devices), expected_names.split(","), strict=True))
        for slot in [slot for slot in host.settings.names if slot[0] == model and slot not in names]:
            self._judge.wish(host, slot).is_stopped = True
            self._judge.turns.end((name, slot))
            del host.settings.names[slot]
        for slot in names.keys() - host.settings.names.keys():
            self._judge.wish(host, slot).is_stopped = False
            self._judge.wish(host, slot).starts_freely = True
        host.settings.names |= names
        await self.apply(name)

    async def gateway_model(self, hosts, model):
        for host in self._hosts(hosts):
            host.settings.gateway_model = model
            await self.apply(host.name)

    async def mistake(self, hosts, kind, *options):
        """Writes and applies one of ``MISTAKES``. An option is ``retire``, or ``restart-daemon`` in place of the apply."""
        for host in self._hosts(hosts):
            self._before_mistake.setdefault(host, copy.deepcopy(host.settings))
            MISTAKES[kind](host.settings)
            for slot in self._world.layout.engines_by_host[host.name]:
                if slot not in host.settings.names:
                    self._judge.wish(host, slot).is_stopped = True
                    self._judge.turns.end((host.name, slot))
            self.edit(host.name)
            if "restart-daemon" in options:
                await self.restart_daemon(host.name)
            elif "retire" in options:
                self._world.clients.retired_models.add("m")
                await self.operator.apply(host, [model_path("m")])
            else:
                await self.operator.apply(host)

    async def rollback(self, hosts):
        """Restores and applies the settings from before the mistake, as the command does."""
        for host in self._hosts(hosts):
            if host not in self._before_mistake:
                continue
            removed = self._before_mistake[host].names.keys() - host.settings.names.keys()
            host.settings = self._before_mistake.pop(host)
            for slot in self.operator.slots_on(host):
                self._judge.wish(host, slot).owe_nothing()  # a halted restart is dropped with its change
            for slot in removed:
                self._judge.wish(host, slot).is_stopped = False
                self._judge.wish(host, slot).starts_freely = True
            await self.apply(host.name)

    async def follow_first_advice(self, hosts):
        """Runs the rollback that each host's first problem advises, on the nodes that the advice names."""
        firsts = [(host, (await self.operator.status(host)).problems[:1]) for host in self._hosts(hosts)]
        for host, problems in firsts:
            for nodes in re.findall(
                r"kvtierctl rollback(?: on ([abc](?:(?:, | and )[abc])*)\b)?", "".join(problems)
            ):
                await self.rollback("".join(re.findall(r"\b[abc]\b", nodes)) or host.name)

    async def start(self, hosts, slot):
        for host in self._hosts(hosts, slot):
            await self.operator.control(host, "start", slot)

    async def stop(self, hosts, slot):
        for host in self._hosts(hosts, slot):
            await self.operator.control(host, "stop", slot)

    async def restart(self, hosts, slot, *flags):
        for host in self._hosts(hosts, slot):
            await self.operator.control(host, "restart", slot, flags)

    async def pause(self, hosts):
        for host in self._hosts(hosts):
            await self.operator.call(host, "Pause", pb.PauseRequest(on=True))

    async def resume(self, hosts):
        for host in self._hosts(hosts):
            await self.operator.call(host, "Pause", pb.PauseRequest(on=False))

    async def ask(self, hosts):
        """Asks questions, which must change nothing."""
        for host in self._hosts(hosts):
            await self.operator.call(host, "Why", pb.WhyRequest())
            await self.operator.call(host, "PreviewApply", pb.PreviewApplyRequest())

    async def follow_advice(self, hosts):
        for host in self._hosts(hosts):
            await self.operator.follow_advice(host)

    async def remove_host(self, name):
        """Switches a host off for good, and takes it out of the others' peers by a reload."""
        for removed in self._hosts(name):
            removed.power_off(None)
            for host in members_of(self._world):
                host.settings.peers.remove(name)
            await self.reload("".join(self._world.hosts))

    async def restart_daemon(self, hosts):
        for host in self._hosts(hosts):
            await host.stop_daemon()
            host.start_daemon()

    async def upgrade(self, hosts):
        """Starts the daemon on old records of changes, and with a plugin that starts engines differently."""
        for host in self._hosts(hosts):
            await host.stop_daemon()
            strip_newer_fields(host.directory)
            host.plugin_release += 1
            self._judge.failures.forget_on(host)
            for slot in self.operator.slots_on(host):
                self._judge.wish(host, slot).owe_nothing()
            host.start_daemon()
            await self.operator.apply(host)

    # -- faults

    def crash(self, hosts, slot):
        for run in self._runs(hosts, slot):
            run.host.backend.end(run, "crash")

    def hang(self, hosts, slot):
        for run in self._runs(hosts, slot):
            run.is_hung |= self._judge.failures.is_noticed(run)

    def fail_load(self, hosts, slot):
        for run in self._runs(hosts, slot):
            if run.serves and run.uses_pool and not self._world.pool.is_quarantined(run.host):
                run.has_wrong_blocks = True
                run.host.backend.log(run, f"{FAILED_LOAD_LINE} at {self._world.now_seconds}")

    def break_card(self, hosts, slot):
        """Makes every start of the engine fail, also the one under way."""
        for host in self._hosts(hosts):
            host.backend.broken_slots.add(slot)

    def mend_card(self, hosts, slot):
        for host in self._hosts(hosts):
            host.backend.broken_slots.discard(slot)

    def fill_memory(self, hosts, seconds):
        """Lets another process take the memory for so long. Engines and holders that start meanwhile fail."""
        for host in self._hosts(hosts):
            host.backend.memory_free_seconds = self._world.now_seconds + float(seconds)

    def slow_load(self, hosts, slot):
        """Makes the engine's next start take 15 minutes."""
        for host in self._hosts(hosts):
            host.backend.slow_slots.add(slot)

    def slow_weights(self, hosts, seconds):
        for host in self._hosts(hosts):
            host.weights_read_seconds = float(seconds)

    def unmount(self, hosts, seconds, *options):
        """Takes the weights away for so long. Engines that start meanwhile fail.

        With ``empty``, the weights' directory is the mount point itself, and so stays.
        """
        for host in self._hosts(hosts):
            host.keeps_mount_point = "empty" in options
            host.mounted_seconds = self._world.now_seconds + float(seconds)

    def slow_network(self, longest_seconds):
        """Delays each message by up to so long, so that messages overtake each other."""
        self._world.network.latency_range_seconds = (0.0, float(longest_seconds))

    def slow_answers(self, hosts, seconds):
        """Delays each answer to these hosts by so long, so that a peer's later request overtakes it."""
        for host in self._hosts(hosts):
            self._world.network.answer_delay_seconds[host.name] = float(seconds)

    def kill_daemon(self, hosts, down_seconds):
        for host in self._hosts(hosts):
            host.kill_daemon(f"for {down_seconds} s", float(down_seconds))

    def kill_after_writes(self, hosts, writes):
        for host in self._hosts(hosts):
            host.writes_until_kill = int(writes)

    def reboot(self, hosts):
        for host in self._hosts(hosts):
            host.power_off()
            for slot in self.operator.slots_on(host):
                wish = self._judge.wish(host, slot)
                wish.owe_nothing()
                wish.asked_seconds = self._world.now_seconds
                wish.starts_freely = True
                # The other parts of a multi-host engine remember a stop.
                wish.is_stopped &= len(self._world.layout.hosts_of(host.name, slot)) > 1

    def partition(self, side, other_side, seconds):
        """Cuts the daemons of two groups of hosts off from each other."""
        for first in side:
            for second in other_side:
                self._cut(first, second, float(seconds))

    def _cut(self, first, second, seconds):
        world = self._world
        pair = frozenset({first, second})

        def mend():
            world.network.cuts.discard(pair)
            self._judge.contact.end_outage((first, second))
            self._judge.contact.end_outage((second, first))

        world.network.cuts.add(pair)
        self._judge.contact.begin_outage((first, second), first, [second])
        self._judge.contact.begin_outage((second, first), second, [first])
        world.loop.call_later(seconds, mend)

    # -- expectations

    def _expect(self, is_met, text):
        if not is_met:
            self._world.violate(EXPECTATION, text)

    def expect_never_below(self, model, count):
        least = self._judge.least_serving[model]
        self._expect(least >= int(count), f"only {least} engines of {model} have served at one time")

    def expect_serves(self, hosts, slot, *assignments):
        values = dict(assignment.split("=") for assignment in assignments)
        for name in hosts:
            run = self._world.hosts[name].backend.last_runs[slot]
            is_met = run.serves and values.items() <= run.values.items()
            self._expect(is_met, f"{run} does not serve with {' '.join(assignments) or 'any values'}")

    def expect_loading(self, hosts, count):
        """Expects that so many engines load on each of these hosts now."""
        for host in self._hosts(hosts):
            loading = [
                str(run) for run in host.backend.loading_runs if run.kind == "engine" and run.is_active
            ]
            self._expect(len(loading) == int(count), f"the engines that load are {sorted(loading)}")

    def expect_starts(self, hosts, slot, count):
        """Expects so many starts of the unit, with the first one."""
        for name in hosts:
            run = self._world.hosts[name].backend.last_runs[slot]
            starts = 1
            while (run := run.previous) is not None:
                starts += 1
            self._expect(starts == int(count), f"{slot} on {name} has been started {starts} times")

    def expect_port(self, name, slot, port):
        run = self._world.hosts[name].backend.last_runs[slot]
        self._expect(run.serves and run.spec.ports == (int(port),), f"{run} has the ports {run.spec.ports}")

    async def expect_refused(self, name, code, model, *lines):
        """Applies other lines in the model's table, expects this error, and writes the earlier ones again."""
        host = self._world.hosts[name]
        lines_before = host.settings.device_lines[model]
        host.settings.device_lines[model] = list(lines)
        host.write_settings()
        reply = await self.operator.call(host, "Reload", pb.ReloadRequest(restart_changed=True))
        self._expect(
            getattr(reply, "stable_code", "") == code, f"apply on {name} was not refused with {code}"
        )
        host.settings.device_lines[model] = lines_before
        host.write_settings()

    def expect_clients(self, model, *statuses):
        """Expects these statuses, and no others, in the answers of the last five seconds."""
        answers = self._world.clients.answers[model]
        got = {status for at_seconds, status in answers if self._world.now_seconds - at_seconds <= 5}
        self._expect(
            got == {s.replace("-", " ") for s in statuses}, f"the clients of {model} get {sorted(got)}"
        )

    def expect_some_served(self, model):
        statuses = [status for _, status in self._world.clients.answers[model][-20:]]
        self._expect("200" in statuses, f"the clients of {model} get {sorted(set(statuses))}")

    def expect_proved(self, hosts, answer):
        """Expects that the settings in force have proved good ("yes"), or have not."""
        for host in self._hosts(hosts):
            has_proved = read_history(host.directory / "state", host.directory).good_in_force is not None
            self._expect(has_proved == (answer == "yes"), f"proved good on {host.name}: {has_proved}")

    async def expect_no_reads(self, name, seconds):
        """Waits, and expects that the host's daemon does not read any weights meanwhile."""
        host = self._world.hosts[name]
        reads_before = host.weights_reads
        await self.wait(seconds)
        reads = host.weights_reads - reads_before
        self._expect(not reads, f"{name} has read weights {reads} times")

    async def expect_done(self):
        work = await unexplained_work(self._world, self.operator)
        self._expect(not work, "; ".join(work))

    def expect_event(self, kind):
        self._expect(self._judge.event_counts[kind], f"there was no event {kind}")

    def expect_event_count(self, kind, count):
        seen = self._judge.event_counts[kind]
        self._expect(seen == int(count), f"there were {seen} events {kind}")

    async def expect_status(self, hosts, *words):
        for host in self._hosts(hosts):
            status = text_format.MessageToString(await self.operator.status(host))
            self._expect(" ".join(words) in status, f"the status of {host.name} lacks {' '.join(words)!r}")

    async def expect_problems(self, hosts, count):
        for host in self._hosts(hosts):
            problems = (await self.operator.status(host)).problems
            self._expect(len(problems) == int(count), f"the problems of {host.name} are {problems}")
