"""Invariant 1: which engines are down for a planned stop at one time."""

# An engine that has not come back by then waits for something else, such as the pool, and may have lost its turn.
LONGEST_TURN_SECONDS = 60.0
DRAIN_SECONDS = 3.0  # of an idle engine


class Turns:
    def __init__(self, world, contact):
        self._world = world
        self._contact = contact
        self._stopped_runs = {}  # by identity, while the engine is down for the stop of that run

    def begin(self, run, *, is_healing):
        """Records a planned stop, and reports it if too many engines are down."""
        if run.identity in self._stopped_runs:
            return
        others = [other for other in self._stopped_runs.values() if self._must_be_respected(other, run)]
        self._stopped_runs[run.identity] = run
        if others and not (is_healing and self._healing_allows(run.service, len(others) + 1)):
            names = ", ".join(map(str, others))
            self._world.violate("1", f"{run} is stopped while {names} is down for a planned stop")

    def end(self, identity):
        self._stopped_runs.pop(identity, None)

    def _must_be_respected(self, other, run):
        since_seconds = other.stopping_seconds or other.ended_seconds
        is_loading = other.host.backend.last_runs[other.slot].is_in_long_load
        is_overdue = self._world.now_seconds - since_seconds > LONGEST_TURN_SECONDS and not is_loading
        if other.service != run.service or is_overdue:
            return False
        hosts = self._world.hosts
        return not any(
            self._contact.may_have_missed(hosts[listener], hosts[speaker], since_seconds)
            for listener in run.hosts
            for speaker in other.hosts
        )

    def _healing_allows(self, model, down_engines):
        """Half of the engines may be down, and all the rest once so many clean ones serve."""
        heads = [
            run
            for host in self._world.hosts.values()
            for run in host.backend.last_runs.values()
            if run.kind == "engine" and run.service == model and run.is_head
        ]
        # The rest were decided on, and left the gateway, before a clean engine was lost during their drain.
        heads = [self._just_lost(run) or run for run in heads]
        clean = [run for run in heads if (run.serves or self._just_lost(run)) and not run.has_wrong_blocks]
        clean = [run for run in clean if run.identity not in self._stopped_runs]
        available = [run for run in heads if run.serves or run.identity in self._stopped_runs]
        return down_engines <= max(1, len(heads) // 2) or len(clean) >= max(1, len(available) // 2)

    def _just_lost(self, run):
        """Returns the run, or the one before it, if that has served within the time of a drain, but does no longer."""
        for each in filter(None, (run, run.previous)):
            if each.is_active or each.loaded_seconds is None:
                continue
            if self._world.now_seconds - (each.stopping_seconds or each.ended_seconds) <= DRAIN_SECONDS:
                return each
        return None
