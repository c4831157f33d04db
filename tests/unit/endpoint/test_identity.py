import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from kvtierd.endpoint.clients import ProcessIdentity
from kvtierd.endpoint.connect import process_lookup
from tests.support.waiting import PATIENCE_SECONDS


def test_finds_the_process_at_the_other_end() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        script = (
            "import socket, sys; s = socket.create_connection(('127.0.0.1', int(sys.argv[1]))); s.recv(1)"
        )
        child = subprocess.Popen([sys.executable, "-c", script, str(server.getsockname()[1])])
        server.settimeout(PATIENCE_SECONDS)
        connection, remote = server.accept()
        with connection:
            found, name = find_client(remote, connection.getsockname())
            assert found.pid == child.pid
            assert found == process_lookup.identify_process(child.pid)
            assert name.startswith("python")
            assert find_client(remote, connection.getsockname(), [child.pid])[0] == found
            assert process_lookup.is_alive(found)
            assert not process_lookup.is_alive(ProcessIdentity(found.pid, found.start_ticks + 1))
        child.wait(PATIENCE_SECONDS)
    assert not process_lookup.is_alive(found)


def test_a_reconnected_client_is_found_without_reading_all_its_descriptors(monkeypatch) -> None:
    with socket.socket() as old, socket.socket() as new:
        number = old.fileno()
        assert process_lookup.find_socket_owner(os.fstat(number).st_ino, [os.getpid()]) == os.getpid()
        os.dup2(new.fileno(), number)
        with monkeypatch.context() as patch:
            patch.setattr(os, "listdir", lambda folder: [])
            assert (
                process_lookup.find_socket_owner(os.fstat(number).st_ino, [os.getppid(), os.getpid()])
                == os.getpid()
            )


def test_a_client_keeps_its_identity_when_one_of_its_threads_has_the_id_of_an_ended_client():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        ThreadPoolExecutor(1) as threads,
    ):
        thread_id = threads.submit(threading.get_native_id).result()
        known_pids = [thread_id, os.getpid()]
        found, _ = find_client(client.getsockname(), server.getsockname(), known_pids)
    assert found == process_lookup.identify_process(os.getpid())


def find_client(remote, local, known_pids=()):
    return process_lookup.find_client(process_lookup.find_socket(remote, local), remote[0], known_pids)


def test_a_stranger_is_known_by_its_address_alone() -> None:
    found, name = find_client(("192.0.2.1", 40000), ("127.0.0.1", 5000))
    assert found == ProcessIdentity(address="192.0.2.1")
    assert process_lookup.is_alive(found)
    assert name == ""


def test_nonsense_is_survived() -> None:
    assert process_lookup.find_socket(("not an address", 1), ("127.0.0.1", 2)) is None
    assert process_lookup.find_socket_owner(1) is None
    assert process_lookup.identify_process(2**22 + 5) is None
    assert process_lookup.process_name(2**22 + 5) == ""


def test_names_the_owner_of_a_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert f"(pid {os.getpid()})" in process_lookup.describe_port_owner(server.getsockname()[1])
    assert process_lookup.describe_port_owner(1) == ""
