"""How the Python stand-ins reach the driver: through its library, which opens the cards, and its socket."""

import ctypes
import json
import os
import socket


def open_cards(library="/usr/local/Ascend/driver/lib64/driver/libdrvdsmi_host.so"):
    """The dies that this process can use. Raises ``OSError`` with the errno of the first that it cannot."""
    cards = ctypes.CDLL(library).open_cards()
    if cards < 0:
        raise OSError(-cards, os.strerror(-cards))
    return [die for die in range(16) if cards >> die & 1]


def ask(*request, root=""):
    with socket.socket(socket.AF_UNIX) as channel:
        channel.settimeout(30)
        channel.connect(f"{root}/usr/local/Ascend/driver/lib64/driver.sock")
        channel.sendall(json.dumps(request).encode() + b"\n")
        return json.load(channel.makefile())
