"""Runs in the guest, as whoever looks for the plants: ``search_as_stranger.py ADDRESS PLACE...``.

Reads ``{"plants": {name: text}, "ports": [...]}`` from its input, so that no plant is on its own command line.
Prints, for each place, the sources that could be read and the names of the plants in each.
"""

import contextlib
import http.client
import json
import os
import subprocess
import sys
from pathlib import Path

DIRECTORIES = ("/dev/shm", "/etc", "/home", "/root", "/run", "/srv", "/tmp", "/var")
# docker's client runs only for a moment, so the test has its command lines written down.
DOCKER_CALLS = Path("/opt/docker-calls")
SYSTEMD_COMMANDS = (
    ("systemctl", "show", "--all", "kvtier*"),
    ("systemctl", "cat", "kvtier*"),
    ("systemctl", "status", "--full", "kvtier*"),
    ("journalctl", "--all", "--output=verbose"),
)
# Of the MetaService, the exporter, the gateway and the engines.
ROUTES = (
    "/", "/metrics", "/get_all_keys", "/v1/models", "/workers", "/server_info", "/get_server_info", "/get_model_info",
)  # fmt: skip


def read_all(paths):
    for path in paths:
        with contextlib.suppress(OSError):
            if path.is_file():
                yield str(path), path.read_bytes()


def run_all(commands):
    for command in commands:
        done = subprocess.run(command, capture_output=True, stdin=subprocess.DEVNULL, timeout=120)
        yield " ".join(command), done.stdout + done.stderr


def files():
    for top in DIRECTORIES:
        for directory, _, names in os.walk(top):
            yield from read_all(Path(directory, name) for name in names)


def processes():
    proc = Path("/proc")
    return read_all([*proc.glob("[0-9]*/cmdline"), *proc.glob("[0-9]*/environ"), DOCKER_CALLS])


def ports(address, numbers):
    for port in numbers:
        # A port that does not answer in HTTP is asked only once.
        with contextlib.suppress(OSError, http.client.HTTPException):
            for route in ROUTES:
                with contextlib.closing(http.client.HTTPConnection(address, port, timeout=2)) as connection:
                    connection.request("GET", route)
                    yield f"{port}{route}", connection.getresponse().read()


def main():
    address, *places = sys.argv[1:]
    request = json.load(sys.stdin)
    readers = {
        "files": files,
        "processes": processes,
        "systemd": lambda: run_all(SYSTEMD_COMMANDS),
        "ports": lambda: ports(address, request["ports"]),
    }
    found = {place: {} for place in places}
    for place in places:
        for source, content in readers[place]():
            found[place][source] = [
                name for name, text in request["plants"].items() if text.encode() in content
            ]
    json.dump(found, sys.stdout)


if __name__ == "__main__":
    main()
