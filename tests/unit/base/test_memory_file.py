import os
from pathlib import Path

from kvtierd.endpoint.access_log import create_memory_file


def test_a_python_without_the_call_gets_the_same_file(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with os.fdopen(create_memory_file("scratch"), "wb", buffering=0) as file:
        file.write(b"abc")
        path = Path(f"/proc/self/fd/{file.fileno()}")
        assert (path.readlink().name, path.read_bytes()) == ("memfd:scratch (deleted)", b"abc")
        assert not os.get_inheritable(file.fileno())
