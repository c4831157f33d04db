"""Assigns the plan's TCP ports and detects conflicts between units and with other processes.

Configured ports never move; default ports do (the MetaService's HTTP port 8000 is also vLLM's).
"""

import ipaddress
from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import PortUse
from kvtierd.plan.remarks import Remarks

# A port that is further from its default was written in the settings, and ends with that setting.
_MAX_KEPT_MOVE = 32


def addresses_overlap(first: str, second: str) -> bool:
    """Returns whether listeners on these addresses would collide on one port. A host name overlaps with all."""
    try:
        addresses = [ipaddress.ip_address(first), ipaddress.ip_address(second)]
    except ValueError:
        return True
    first_ip, second_ip = (getattr(address, "ipv4_mapped", None) or address for address in addresses)
    return first_ip == second_ip or first_ip.is_unspecified or second_ip.is_unspecified


class PortPlan:
    """Collects uses and finds free ports for defaults. Explicit ports must be claimed before defaults."""

    def __init__(
        self,
        inventory: Inventory,
        remarks: Remarks,
        *,
        owned_pids: AbstractSet[int] = frozenset(),
        earlier: Iterable[PortUse] = (),
    ) -> None:
        self._remarks = remarks
        self._uses: list[PortUse] = []
        self._foreign_listeners = [
            o for o in inventory.ports_in_use if o.pid is None or o.pid not in owned_pids
        ]
        self._foreign_ports = {owner.port for owner in self._foreign_listeners}
        own_ports = {owner.port for owner in inventory.ports_in_use if owner.pid in owned_pids}
        self._running_ports = {(use.unit, use.purpose): use.port for use in earlier if use.port in own_ports}

    @property
    def uses(self) -> tuple[PortUse, ...]:
        """All claimed ports, sorted by number."""
        return tuple(sorted(self._uses, key=lambda u: u.port))

    def is_free(self, port: int) -> bool:
        """Returns whether neither the plan nor a foreign process uses the port."""
        return port not in self._foreign_ports and all(use.port != port for use in self._uses)

    def claim(self, port: int, unit: str, purpose: str, *, address: str = "", setting: str = "") -> int:
        """Claims and returns a port that is configured or fixed; a collision adds a refusal, whose hint names
        ``setting``.

        With ``address``, another process that listens on the port at a different address is no conflict.
        """
        other = next((u for u in self._uses if u.port == port), None)
        if other:
            self._remarks.refuse(
                "port.collision",
                f"port {port} is wanted by {other.unit} ({other.purpose}) and by {unit} ({purpose})",
                f"give one of them another port{f': {setting}' if setting else ''}",
            )
        # An empty address is no IP address, so it overlaps with every listener.
        owner = next(
            (o for o in self._foreign_listeners if o.port == port and addresses_overlap(o.address, address)),
            None,
        )
        if owner:
            who = (
                f"{owner.process or 'a process'} (pid {owner.pid})"
                if owner.pid
                else "a process we may not look at"
            )
            self._remarks.refuse(
                "port.taken",
                f"port {port} for {unit} ({purpose}) is held by {who}",
                f"choose another port{f' ({setting})' if setting else ''}, or end that process if it is not needed",
            )
        self._uses.append(PortUse(port=port, address=address or "127.0.0.1", unit=unit, purpose=purpose))
        return port

    def claim_default(
        self,
        preferred: int,
        unit: str,
        purpose: str,
        *,
        setting: str,
        avoid: AbstractSet[int],
        address: str = "127.0.0.1",
    ) -> int:
        """Claims and returns ``preferred`` or the next free port above it, with a note if there is a ``setting`` for it.

        A running unit keeps the port to which it was moved earlier.

        ``avoid`` are ports that others will claim later because the operator wrote them.
        """
        # Going back to a default that has become free would restart the unit at the next apply.
        present = self._running_ports.get((unit, purpose), preferred)
        port = present if 0 < present - preferred <= _MAX_KEPT_MOVE else preferred
        while port in avoid or not self.is_free(port):
            port += 1
        if setting and (preferred in avoid or not self.is_free(preferred)):
            self._remarks.note(
                "port.moved",
                f"port {preferred} is taken, so {unit} ({purpose}) uses {port}; to choose: {setting}",
            )
        self._uses.append(PortUse(port=port, address=address, unit=unit, purpose=purpose))
        return port
