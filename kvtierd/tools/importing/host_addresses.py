"""Tells the addresses that ``hostname -I`` prints on the engine's host, in its order. Blocking."""

import ipaddress
import re
import socket
from collections.abc import Iterable, Sequence
from typing import Final

import psutil

from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.plan.inventory import Nic

# Container runtimes and libvirt make these after the host's own interfaces, so they come later in the kernel's order.
_LATE_INTERFACE: Final = re.compile(r"(docker|podman|cni|flannel|virbr).*|br-[0-9a-f]{12}")


def read_own_addresses() -> tuple[str, ...]:
    """Returns the addresses of this host's interfaces that are up."""
    up = {name for name, stats in psutil.net_if_stats().items() if "up" in stats.flags.split(",")}
    by_label = psutil.net_if_addrs()
    entries = [
        entry
        for _index, name in sorted(socket.if_nameindex())
        if name in up and name != "lo"
        for label in by_label
        if label.partition(":")[0] == name  # eth0:1 is a further address of eth0
        for entry in by_label[label]
    ]
    return _in_printed_order(e.address for e in entries if e.family in {socket.AF_INET, socket.AF_INET6})


def find_recorded_addresses(nics: Sequence[Nic]) -> tuple[str, ...]:
    """Returns the addresses in an inventory; none if their order is not known.

    An inventory sorts the interfaces by name and not as the kernel does, so only one may be the host's own.
    """
    usable = [nic for nic in nics if nic.up and nic.name != "lo" and nic.addresses]
    own = [nic for nic in usable if not _LATE_INTERFACE.fullmatch(nic.name)]
    late = [nic for nic in usable if nic not in own]
    if len(own) != 1:
        return ()
    return _in_printed_order(address for nic in (*own, *late) for address in nic.addresses)


def _in_printed_order(texts: Iterable[str]) -> tuple[str, ...]:
    """Returns the IPv4 addresses and then the IPv6 ones, of which the link-local ones are left out."""
    addresses = [ipaddress.ip_address(text) for text in texts if is_ip_address(text)]
    ipv4 = [address for address in addresses if address.version == 4]
    ipv6 = [address for address in addresses if address.version == 6 and not address.is_link_local]
    return tuple(map(str, (*ipv4, *ipv6)))
