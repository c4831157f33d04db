"""Looks up the accounts and addresses that the packet filter admits. Blocking: directories and docker may hang."""

from __future__ import annotations

import contextlib
import dataclasses
import grp
import ipaddress
import os
import socket
from collections.abc import Iterable

import psutil

from kvtierd.base.accounts import OPERATORS_GROUP, find_account
from kvtierd.errors import HostError
from kvtierd.host.containers import container_pid


@dataclasses.dataclass(frozen=True, slots=True)
class HostAccounts:
    """The accounts of this host that may connect to a closed port.

    Attributes:
        uids: Of root, the daemon, the units' users and the operators.
        client_uids: Of ``[meta] client_users``.
        gid: Of the operators' group, which does not list those whose primary group it is.
    """

    uids: frozenset[int] = frozenset({0, os.geteuid()})
    client_uids: frozenset[int] = frozenset()
    gid: int | None = None


def look_up_accounts(unit_users: Iterable[str], client_users: Iterable[str]) -> HostAccounts:
    """Returns the accounts with these names or numbers, and the operators'. Unknown names are left out."""
    gid = None
    operators: list[str] = []
    with contextlib.suppress(KeyError):
        group = grp.getgrnam(OPERATORS_GROUP)
        gid = group.gr_gid
        operators = group.gr_mem
    uids = HostAccounts().uids | _find_uids([*unit_users, *operators])
    return HostAccounts(uids, _find_uids(client_users), gid)


def _find_uids(users: Iterable[str]) -> frozenset[int]:
    uids = set()
    for user in users:
        with contextlib.suppress(HostError):
            uids.add(int(user) if user.isdecimal() else find_account(user).owner[0])
    return frozenset(uids)


def find_container_uids(name: str, docker: str) -> set[int]:
    """Returns the uids that a container's processes have on the host; none if it does not run.

    An image's ``USER``, an entrypoint that changes user, and a user namespace all show here.
    """
    pid = container_pid(name, docker)
    if not pid:
        return set()
    try:
        first = psutil.Process(pid)
        processes = [first, *first.children(recursive=True)]
    except psutil.Error:
        return set()
    uids = set()
    for process in processes:
        with contextlib.suppress(psutil.Error):  # it has ended meanwhile
            uids.add(process.uids().effective)
    return uids


def resolve_addresses(host: str) -> tuple[str, ...]:
    """Returns the IP addresses of a host's name or address; none if it cannot be resolved now."""
    try:
        answers = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return ()
    return tuple(sorted({str(answer[4][0]) for answer in answers}))


def list_own_addresses() -> tuple[str, ...]:
    """Returns the addresses from which this host may connect to a peer."""
    addresses = (
        ipaddress.ip_address(entry.address)
        for entries in psutil.net_if_addrs().values()
        for entry in entries
        if entry.family in {socket.AF_INET, socket.AF_INET6}
    )
    return tuple(sorted({str(a) for a in addresses if not a.is_loopback and not a.is_link_local}))
