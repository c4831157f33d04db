"""What a stranger has on the hosts of a ``NetLab``: a bridged container, and a capture of the cable."""

import contextlib
import socket
import subprocess
import threading

from tests.support.strangers import nft

_ALL_PROTOCOLS = socket.htons(3)


def add_container(network, host, container):
    """Moves the lab's host ``container`` behind a bridge of ``host``, with NAT, as docker does."""

    def run(number, *words):
        subprocess.run([*network.enter(number), *words], check=True, capture_output=True)

    run(container, "ip", "link", "delete", "eth0")
    run(
        host,
        "ip",
        "link",
        "add",
        "docker0",
        "type",
        "veth",
        "peer",
        "eth0",
        "netns",
        network.namespace(container),
    )
    for number, device, address in ((host, "docker0", "172.17.0.1/16"), (container, "eth0", "172.17.0.2/16")):
        run(number, "ip", "address", "add", address, "dev", device)
        run(number, "ip", "link", "set", device, "up")
    run(container, "ip", "route", "add", "default", "via", "172.17.0.1")
    network.inside(host, lambda: _write("/proc/sys/net/ipv4/ip_forward", "1"))  # of that namespace
    chain = "type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 masquerade;"
    nft(network.enter(host), f"table ip docker {{ chain out {{ {chain} }}; }}")


def _write(path, text):
    with open(path, "w") as file:
        file.write(text)


@contextlib.contextmanager
def capture_cable(network, host):
    """Yields the bytes of all packets on the host's cable, which grow until the block ends."""

    def tap():
        raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, _ALL_PROTOCOLS)
        raw.bind(("eth0", 0))
        raw.settimeout(0.2)
        return raw

    packets = bytearray()
    is_over = threading.Event()

    def record(raw):
        while not is_over.is_set():
            with contextlib.suppress(TimeoutError):
                packets.extend(raw.recv(1 << 17))

    with network.inside(host, tap) as raw:
        recording = threading.Thread(target=record, args=(raw,))
        recording.start()
        try:
            yield packets
        finally:
            is_over.set()
            recording.join()
