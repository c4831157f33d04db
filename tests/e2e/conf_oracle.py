"""Asks the real MemCache what it makes of a configuration. Run by conf_lab.py inside the emulation.

Reads one JSON request a line: {"kind", "data" (latin-1 text of the file's bytes), "link", "service"}; answers with one JSON
line: {"outcome": "up" | "refused", "listening", "log_path", "log_level", "dram", "output"}. The library is imported
once; each request is a forked child that is killed as soon as the answer is known. A client is "up"
once it has joined a MetaService started from the file ``service``; without one, once it has read its own file.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import os
import re
import select
import signal
import socket
import struct
import sys
import time
from pathlib import Path
from typing import Any

DEADLINE_SECONDS = 10.0
CLONE_NEWNET = 0x40000000
STARTED = "Starting meta service local_service"
GIVES_UP = re.compile(rb"Error, failed to start|Internal create bm failed")  # seconds before it returns
BAD_STORE_URL = "PrepareStore] Assert"


def own_network() -> bool:
    """Enters a network that has only loopback: a misread file makes MemCache use its default ports."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        return False
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        request = struct.pack("16sH14x", b"lo", 0x1 | 0x40)  # IFF_UP | IFF_RUNNING
        fcntl.ioctl(any_socket, 0x8914, request)  # SIOCSIFFLAGS
    return True


def run_child(kind: str, conf: Path, *, join: bool) -> None:
    """What the real start scripts do; the result goes to standard output."""
    import memcache_hybrid as mmc

    if kind == "meta":
        result: Any = mmc.MetaService.main()
    elif kind == "local":
        store = mmc.DistributedObjectStore()
        result = store.init(0)
    else:  # as SGLang's start_meta_service and npu_memcache do
        config = mmc.MetaConfig() if kind == "sglang-meta" else mmc.LocalConfig()
        for key, value in json.loads(conf.read_text(encoding="utf-8")).items():
            if hasattr(config, key):
                setattr(config, key, value)
        if kind == "sglang-meta":
            result = mmc.MetaService.setup(config) or mmc.MetaService.main()
        else:
            store = mmc.DistributedObjectStore()
            result = store.setup(config) or (store.init(0) if join else 0)
    os.write(1, f"\n@@result {result}\n".encode())
    os._exit(0)  # before the store is closed, which takes seconds


def listening(pid: int) -> list[str]:
    """The IPv4 addresses that the process listens on."""
    inodes = set()
    for fd in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            inodes.add(str(fd.readlink()))
    found = []
    for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]:
        fields = line.split()
        if fields[3] == "0A" and f"socket:[{fields[9]}]" in inodes:
            address, port = fields[1].split(":")
            found.append(f"{socket.inet_ntoa(struct.pack('<I', int(address, 16)))}:{int(port, 16)}")
    return sorted(found)


def ask(request: dict[str, Any], directory: Path) -> dict[str, Any]:
    with contextlib.ExitStack() as children:
        if request.get("service"):
            service = start(
                {"kind": "meta", "data": request["service"]}, directory, children, settle_seconds=0
            )
            assert service["outcome"] == "up", service
        return start(request, directory, children)


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def start(
    request: dict[str, Any], directory: Path, children: contextlib.ExitStack, settle_seconds: float = 0.25
) -> dict[str, Any]:
    kind, join = request["kind"], bool(request.get("service"))
    conf = directory / {"meta": "mmc-meta.conf", "local": "mmc-local.conf"}.get(kind, "config.json")
    conf.unlink(missing_ok=True)
    conf.write_bytes(request["data"].encode("latin-1"))
    if request.get("link"):
        conf.rename(conf.with_suffix(".target"))
        conf.symlink_to(conf.with_suffix(".target"))
    read_end, write_end = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.dup2(write_end, 1)
        os.dup2(write_end, 2)
        try:
            run_child(kind, conf, join=join)
        except BaseException as error:
            os.write(1, f"\n@@raised {error!r}\n".encode())
        os._exit(0)
    os.close(write_end)
    children.callback(os.close, read_end)
    children.callback(kill, pid)
    output, addresses = b"", []
    quiet_since = None
    end = time.monotonic() + DEADLINE_SECONDS
    while time.monotonic() < end and b"@@" not in output and not GIVES_UP.search(output):
        if select.select([read_end], [], [], 0.05)[0]:
            chunk = os.read(read_end, 65536)
            if not chunk:
                break
            output += chunk
        if kind.endswith("meta"):
            with contextlib.suppress(OSError):
                addresses = listening(pid)
            # All ports open is not enough: with a bad HTTP address it gives up a moment later.
            if len(addresses) >= 3:
                quiet_since = quiet_since or time.monotonic()
                if time.monotonic() - quiet_since >= settle_seconds:
                    break
        elif BAD_STORE_URL.encode() in output:
            break
        elif STARTED.encode() in output and not join:
            quiet_since = quiet_since or time.monotonic()
            if time.monotonic() - quiet_since >= settle_seconds:
                break
    text = output.decode("utf-8", "replace")
    result = re.search(r"@@(result|raised) (.*)", text)
    if kind.endswith("meta"):
        up = result is None and len(addresses) >= 3 and not GIVES_UP.search(output)
    elif kind == "local" and not join:
        # Of a bad config_store_url the client says so, then tries again for a while before it gives up.
        up = result is None and STARTED in text and BAD_STORE_URL not in text
    else:
        up = result is not None and result[1] == "result" and result[2] in {"0", "None"}
    log_path = re.search(r"log path: (.*?)/logs/mmc-meta\.log", text)
    log_level = re.search(r"service log level (\d)", text)
    dram = re.search(r"local_service\.dram\.size is (\d+)", text)
    return {
        "outcome": "up" if up else "refused",
        "listening": addresses,
        "log_path": log_path[1] if log_path else None,
        "log_level": int(log_level[1]) if log_level else None,
        "dram": int(dram[1]) if dram else None,
        "output": "\n".join(re.findall(r"(?m)^.*(?:ERROR|Error|<ock|@@).*", text))[:2000] or text[-2000:],
    }


def main() -> None:
    directory = Path(sys.argv[1])
    if not own_network():
        os.write(1, b'{"outcome": "no network"}\n')
        sys.stdin.read()
        return
    os.environ["MMC_META_CONFIG_PATH"] = str(directory / "mmc-meta.conf")
    os.environ["MMC_LOCAL_CONFIG_PATH"] = str(directory / "mmc-local.conf")
    answers = os.dup(1)
    os.dup2(2, 1)  # the library writes to standard output when it is loaded
    import memcache_hybrid  # noqa: F401 - once, here: a child then starts in milliseconds

    for line in sys.stdin:
        os.write(answers, json.dumps(ask(json.loads(line), directory)).encode() + b"\n")


if __name__ == "__main__":
    main()
