"""Connections as another account. Only root can make them."""

import ctypes
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

NOBODY = 65534
_libc = ctypes.CDLL(None)


def as_account(uid, function, *, gid=NOBODY):
    """Calls the function in a thread whose sockets belong to that account, in the caller's network namespace."""

    def run():
        _libc.setfsgid(gid)
        _libc.setfsuid(uid)
        return function()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()


def accepts(address, port):
    """Whether a connection is made. A closed port must refuse: a timeout is raised."""
    try:
        socket.create_connection((address, port), 10).close()
    except ConnectionRefusedError:
        return False
    return True


def list_listeners(enter):
    """Returns the address and port of each TCP listener on the host that ``enter`` leads to."""
    lines = subprocess.run(
        [*enter, "ss", "-ltnH"], capture_output=True, text=True, check=True
    ).stdout.splitlines()
    places = (line.split()[3].rpartition(":") for line in lines)
    return {(address.strip("[]"), int(port)) for address, _, port in places}


def nft(enter, *words):
    return subprocess.run([*enter, "nft", *words], capture_output=True, text=True, check=True).stdout
