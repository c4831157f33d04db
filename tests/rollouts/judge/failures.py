"""The changes that have failed, and which nodes know of them."""

import dataclasses

from tests.rollouts.judge.wishes import NOTICE_SECONDS
from tests.rollouts.world.runs import is_bad

STORE_SECONDS = 2.0  # until a daemon has acted on news and has stored them


@dataclasses.dataclass(eq=False)
class Failure:
    """A run with changed values that ended before its daemon is sure to have seen it serve.

    Attributes:
        values: The values that differ from the unit's last good ones. If the daemon may have missed that a run served,
            they are all that differ from any run which it may take for the last good one.
        known_seconds: By host, since when it is sure to know. Only the failures of bad values must become known.
    """

    run: object
    values: dict[str, str]
    possible_values: list[dict[str, str]]
    known_seconds: dict[str, float] = dataclasses.field(default_factory=dict)

    def __str__(self):
        return (
            f"{' '.join(f'{key}={value}' for key, value in self.values.items())}, which failed for {self.run}"
        )


class Failures:
    def __init__(self, world):
        self._world = world
        self._failures = []
        self._lost_starts = []  # the runs that have ended before they were seen to serve
        self._noticed_runs = set()
        self._served_runs = []
        self.values_at_upgrade = {}  # by host and key

    def unit_serves(self, run):
        self._served_runs.append(run)
        self._after_daemon_has_run(run.host, NOTICE_SECONDS, lambda: self._notice_serving(run))

    def _notice_serving(self, run):
        if run.serves:
            self._noticed_runs.add(run)

    def is_noticed(self, run):
        """Whether the run's daemon is sure to have seen it serve."""
        return run in self._noticed_runs

    def unit_ended(self, run):
        if not self.is_noticed(run):
            self._lost_starts.append(run)
        good_runs = self._last_good_runs(run)
        differences = [dict(run.values.items() - good.values.items()) for good in good_runs]
        if self.is_noticed(run) or not any(differences):
            return
        values = {key: value for key, value in run.values.items() if any(key in d for d in differences)}
        failure = Failure(run, values, list(filter(None, differences)))
        self._failures.append(failure)
        has_good_record = self.is_noticed(good_runs[-1]) and good_runs[-1].spec.id == run.spec.id
        has_good_record &= not self.has_unrecorded_edit(run)
        if run.ended_by == "exit" and any(map(is_bad, values.values())) and has_good_record:
            self._after_daemon_has_run(run.host, STORE_SECONDS, lambda: self._learn(run.host, failure))

    def _last_good_runs(self, run):
        """Returns the earlier runs that have served, back to the first that was surely noticed."""
        runs = []
        while (run := run.previous) is not None and not (runs and self.is_noticed(runs[-1])):
            if run.loaded_seconds is not None:
                runs.append(run)
        return runs

    def tries_change(self, run):
        """Whether the run has other values than its unit's last good ones, and has not been seen to serve."""
        good_runs = self._last_good_runs(run)
        return not self.is_noticed(run) and any(good.values != run.values for good in good_runs)

    def heartbeat_arrived(self, sender, receiver, sent_seconds):
        daemon = receiver.daemon_loop
        for failure in self._failures:
            is_carried = (
                failure.run.host is sender and failure.known_seconds.get(sender.name, 1e9) <= sent_seconds
            )
            if is_carried and receiver.name not in failure.known_seconds:
                self._world.loop.call_later(STORE_SECONDS, self._learn_if_alive, daemon, failure)

    def _learn_if_alive(self, daemon, failure):
        if daemon.is_alive and failure in self._failures:
            self._learn(daemon.host, failure)

    def _learn(self, host, failure):
        failure.known_seconds.setdefault(host.name, self._world.now_seconds)

    def forget_on(self, host):
        """Lets a host forget, since an older release has rewritten its files."""
        for failure in self._failures:
            failure.known_seconds.pop(host.name, None)
            if failure.run.host is host and failure.run.kind != "engine":
                failure.known_seconds.clear()  # that release had no record of it to tell the others of
        for key in "CP":
            self.values_at_upgrade[host, key] = host.settings.values[key]

    def has_unrecorded_edit(self, run):
        """Whether the run gets an edit from under 0.4.0, which recorded neither ``config`` files nor the pool's units."""
        key = "C" if run.kind == "engine" else "P"
        value = run.values.get(key)
        is_edited = any(good.values.get(key) != value for good in self._last_good_runs(run))
        return is_edited and self.values_at_upgrade.get((run.host, key)) == value

    def _after_daemon_has_run(self, host, seconds, action):
        """Calls ``action`` once a daemon of the host's present boot has run for so long without a break."""
        clock = host.clock
        daemon = host.daemon_loop

        def check():
            if host.clock is not clock:
                return
            if (
                daemon.is_alive
                and self._world.now_seconds - host.daemon_started_seconds >= seconds + NOTICE_SECONDS
            ):
                action()
            else:
                self._after_daemon_has_run(host, seconds, action)

        self._world.loop.call_later(seconds, check, context=self._world.loop.context)

    def known_halt(self, run, at_seconds):
        """Returns another unit's failure that the run's host knew at that time, and whose values the run has.

        Returns ``None`` if the run is no second engine to get them: it has failed too, and tries again.
        """
        own = [failure for failure in self._failures if failure.run.identity == run.identity]
        if any(values.items() <= run.values.items() for each in own for values in each.possible_values):
            return None
        for failure in self._failures:
            is_rival = failure.run.service == run.service and failure not in own
            is_known = failure.known_seconds.get(run.host.name, 1e9) <= at_seconds
            if is_rival and is_known and failure.values.items() <= run.values.items():
                return failure
        return None

    def has_failed(self, service):
        """Whether a start of the service has come to nothing, or a start of any engine on one of its hosts."""
        hosts = {
            host for host in self._world.hosts.values() for slot in host.settings.names if slot[0] == service
        }
        exited_hosts = {
            run.host for run in self._lost_starts if run.kind == "engine" and run.ended_by == "exit"
        }
        return any(run.service == service for run in self._lost_starts) or not hosts.isdisjoint(exited_hosts)

    def failed_slots(self):
        """Returns the host and slot of each unit that has lost a start."""
        return {(run.host, run.slot) for run in self._lost_starts}

    def count_renamed(self):
        """Counts the engines that have lost a start under a name which they no longer have."""
        names = {(run.host, run.slot, run.spec.name) for run in self._lost_starts if run.kind == "engine"}
        return sum(host.settings.names.get(slot, name) != name for host, slot, name in names)

    def is_broken(self, run):
        """Whether the run has exited although its unit has served with the same values before."""
        return run.ended_by == "exit" and any(good.values == run.values for good in self._last_good_runs(run))

    def has_served_on(self, host, values):
        """Whether an engine of any model has served with these values on that host."""
        return any(run.host is host and values.items() <= run.values.items() for run in self._served_runs)

    def has_served(self, service, values, since_seconds=0.0):
        return any(
            run.service == service
            and values.items() <= run.values.items()
            and run.loaded_seconds >= since_seconds
            for run in self._served_runs
        )
