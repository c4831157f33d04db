"""Reads ``/etc/hccn.conf`` and what ``hccn_tool`` prints about the cards' own network ports. Pure: text in, values out.

A card's port has an address of its own, which no ``ip addr`` of the host shows. The file says which address the driver
gave it at boot; the tool asks the card. Malformed text gives no value, never an exception.
"""

import ipaddress
import re

from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.plan.inventory import Record

CONF: str = "/etc/hccn.conf"
MAX_LINES = 10_000


class CardAddress(Record):
    """The address of one card's port, and its netmask where it is known."""

    device: int
    address: str
    netmask: str = ""

    @property
    def network(self) -> str | None:
        """The subnet, as ``29.17.0.0/16``; ``None`` without a valid netmask."""
        try:
            return str(ipaddress.ip_interface(f"{self.address}/{self.netmask}").network)
        except ValueError:
            return None


class CardPort(Record):
    """One row of ``hccn_tool -g -dev_info`` (950): a die's port and its link."""

    udie: str
    port: str
    link: str


def parse_conf(text: str) -> dict[int, CardAddress]:
    """Returns the ``address_N`` and ``netmask_N`` lines by device. Of repeats the last counts, as for the driver.

    A device without a valid IP address is left out.
    """
    values: dict[tuple[str, int], str] = {}
    for line in text.splitlines()[:MAX_LINES]:
        match = re.fullmatch(r"\s*(address|netmask)_(\d{1,3})\s*=\s*(\S+)\s*", line)
        if match:
            values[match[1], int(match[2])] = match[3]
    return {
        device: CardAddress(device=device, address=address, netmask=values.get(("netmask", device), ""))
        for (key, device), address in values.items()
        if key == "address" and is_ip_address(address)
    }


def parse_address(text: str, device: int) -> CardAddress | None:
    """Parses ``ipaddr:29.17.1.2`` and ``netmask:…`` of ``hccn_tool -i N -ip -g``; ``None`` without a valid address."""
    address = _labelled_value(text, "ipaddr")
    netmask = _labelled_value(text, "netmask")
    if address is None or not is_ip_address(address):
        return None
    return CardAddress(device=device, address=address, netmask=netmask or "")


def parse_link(text: str) -> str | None:
    """Returns the status in ``hccn_tool -i N -link -g`` in upper case, such as ``UP`` or ``DOWN``, or ``None``."""
    status = _labelled_value(text, "link status")
    return status.upper() if status else None


def parse_health(text: str) -> str | None:
    """Returns the status in ``hccn_tool -i N -net_health -g``, such as ``Success``, ``Fault`` or ``Receive timeout``."""
    return _labelled_value(text, "net health status")


def parse_mtu(text: str) -> int | None:
    """Returns the number in ``mtu:8192`` from the output of ``hccn_tool -i N -mtu -g``, or ``None``."""
    match = re.search(r"\bmtu\s*[: ]\s*(\d{2,6})\b", text, flags=re.IGNORECASE)
    return int(match[1]) if match else None


def parse_tls(text: str) -> bool | None:
    """Returns whether TLS is on, from ``tls switch[1]`` of ``hccn_tool -i N -tls -g``; ``None`` without that text."""
    match = re.search(r"\btls switch\s*\[\s*([01])\s*\]", text, flags=re.IGNORECASE)
    return match[1] == "1" if match else None


def parse_ports(text: str) -> tuple[CardPort, ...]:
    """Returns the ports in the tables of ``hccn_tool -g -dev_info -i N``; none if no table has their header."""
    header: list[str] = []
    ports: list[CardPort] = []
    for line in text.splitlines()[:MAX_LINES]:
        stripped = line.strip()
        if not stripped.startswith("|"):
            continue
        cells = [cell.strip() for cell in stripped.strip("|").split("|")]
        names = [re.sub(r"[^a-z]", "", cell.lower()) for cell in cells]
        if all(names) and not any(re.match(r"\d", cell) for cell in cells):  # a header: the next table begins
            header = names if {"portid", "linkstatus"} <= set(names) else []
        elif header:
            row = dict(zip(header, cells, strict=False))
            ports.append(
                CardPort(
                    udie=row.get("udieid", "?"),
                    port=row.get("portid", "?"),
                    link=row.get("linkstatus", "?").upper(),
                )
            )
    return tuple(ports)


def is_busy(text: str) -> bool:
    """Returns whether hccn_tool declined because another call of it is running."""
    return "is busy" in text.lower()


def _labelled_value(text: str, name: str) -> str | None:
    """Returns the value of the first line ``name: value``, in any case, or ``None``."""
    match = re.search(rf"^\s*{name}\s*:[ \t]*(\S[^\r\n]*?)\s*$", text, flags=re.MULTILINE | re.IGNORECASE)
    return match[1] if match else None
