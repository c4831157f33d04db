"""A rank that uses MemFabric's transfer engine as SGLang does: ``transfer_rank.py ROLE``.

It prints its session and the address of its buffer. Then it takes commands, one a line, and prints ``LABEL RESULT``:
``LABEL send SESSION ADDRESS`` writes the label into another rank's buffer, and ``LABEL read`` reads its own.
"""

import ctypes
import mmap
import os
import sys

from memfabric_hybrid import TransferEngine, create_config_store

DEVICE_ADDRESS = 18 * 2**40  # for the emulated driver, 16 to 24 TiB are the device's
BUFFER_BYTES = 2 * 1024**2
LABEL_BYTES = 64


def device_buffer():
    libc = ctypes.CDLL(None)
    word = ctypes.c_size_t
    libc.mmap.restype = word
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    address = libc.mmap(word(DEVICE_ADDRESS), word(BUFFER_BYTES), protection, flags, -1, word(0))
    assert address == DEVICE_ADDRESS
    return address


def main(role):
    store_url = os.environ["ASCEND_MF_STORE_URL"]
    if role == "Prefill":
        create_config_store(store_url)
    engine = TransferEngine()
    port = engine.get_rpc_port()
    protocol = TransferEngine.TransDataOpType.DEVICE_RDMA
    result = engine.initialize(store_url, f"127.0.0.1:{port}", role, 0, protocol)
    assert result == 0, "initialize has failed"
    buffer = device_buffer()
    assert engine.batch_register_memory([buffer], [BUFFER_BYTES]) == 0
    print(f"ready: 127.0.0.1:{port or engine.get_rpc_port()} {buffer}", flush=True)
    for line in sys.stdin:
        label, command, *target = line.split()
        if command == "send":
            session, address = target
            ctypes.memmove(buffer, label.encode().ljust(LABEL_BYTES, b"\0"), LABEL_BYTES)
            result = engine.batch_transfer_sync_write(session, [buffer], [int(address)], [LABEL_BYTES])
        else:
            result = ctypes.string_at(buffer).decode()
        print(f"{label}: {result}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
