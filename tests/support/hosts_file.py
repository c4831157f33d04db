"""Reads back what kvtierd wrote into a hosts file."""

from kvtierd.host.hosts_file import MARK


def address_of(data: bytes, name: str) -> str | None:
    """The address in kvtierd's line for this name."""
    lines = (line.partition(b"#")[0].decode().split() for line in data.split(b"\n") if MARK in line)
    return next((words[0] for words in lines if name in words[1:]), None)
