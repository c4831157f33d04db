"""Invariant 15: how many models of one host restart with one change."""

MAX_SIDE_BY_SIDE = 4


class Models:
    def __init__(self, world):
        self._world = world
        self._changes = {}  # by run that a planned stop has brought new values

    def change_started(self, run, stopped_seconds):
        """Records the start that follows a planned stop, and reports it if other models try the same change."""
        judge = self._world.judge
        change = dict(run.values.items() - run.previous.values.items())
        # Each model has weights of its own, and a follower restarts when its head does.
        if run.kind != "engine" or not change or "W" in change or not run.is_head:
            return
        was_down = not judge.failures.is_noticed(run.previous)
        is_edited_since = judge.edited_seconds[run.host.name] > stopped_seconds
        if was_down or is_edited_since:
            return
        rivals = [
            other for other, values in self._changes.items() if values == change and _loads_beside(other, run)
        ]
        self._changes[run] = change
        names = ", ".join(map(str, rivals))
        if rivals and not judge.failures.has_served_on(run.host, change):
            self._world.violate("15", f"{run} was stopped for the untried change that {names} tries")
        if len(rivals) >= MAX_SIDE_BY_SIDE:
            self._world.violate("15", f"{run} was stopped for the change that {names} load")


def _loads_beside(other, run):
    is_loading = other.is_active and other.loaded_seconds is None
    return is_loading and other.host is run.host and other.service != run.service
