"""Tells since when conditions have held. Pure."""

from collections.abc import Hashable, Iterable


class HeldSince[Key: Hashable](dict[Key, float]):
    """For each key whose condition holds, the time since which it has held without a break."""

    def observe(self, holding: Iterable[Key], now_seconds: float) -> None:
        """Takes the keys whose condition holds now. New ones begin now, and all others are forgotten."""
        since_seconds = {key: self.get(key, now_seconds) for key in holding}
        self.clear()
        self.update(since_seconds)

    def lasting(self, seconds: float, now_seconds: float) -> list[Key]:
        """Returns the keys whose condition has held for at least ``seconds``."""
        return [key for key, since_seconds in self.items() if now_seconds - since_seconds >= seconds]
