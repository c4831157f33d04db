"""Whose listener it is, with real sockets and processes."""

import contextlib
import os
import socket
import subprocess

import pytest

from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitSpec
from kvtierd.units.ownership import processes
from kvtierd.units.ownership.ports import PortOwnerCheck

ME = f"(pid {os.getpid()})"


def listen(port=0, address="127.0.0.1"):
    return socket.create_server((address, port), reuse_port=True)


def spec_for(listener):
    return UnitSpec(
        id="kvtier-engine-a", kind="engine", name="a", argv=("a",), ports=(listener.getsockname()[1],)
    )


@contextlib.contextmanager
def process(*listeners, script="echo; exec cat"):
    """A process in a session of its own that takes these sockets over, and ends with its input."""
    with subprocess.Popen(
        ["bash", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        pass_fds=[one.fileno() for one in listeners],
        start_new_session=True,
    ) as child:
        child.stdout.readline()
        for one in listeners:
            one.close()
        yield child.pid


def test_a_holder_is_named_until_it_is_gone():
    check = PortOwnerCheck()
    with listen() as held, process() as pid:
        spec = spec_for(held)
        assert ME in check.find_conflict(spec, None)
        assert ME in check.find_conflict(spec, pid)
    assert check.find_conflict(spec, None) is None


def test_a_child_may_listen_but_nobody_beside_it():
    own, check = listen(), PortOwnerCheck()
    spec = spec_for(own)
    with process(own, script=f"cat <&0 & exec {own.fileno()}>&-; echo; wait") as pid:
        assert check.find_conflict(spec, pid) is None
        with listen(spec.ports[0]):
            assert ME in check.find_conflict(spec, pid)


def test_another_address_counts_only_when_asked_for():
    with listen(address="127.0.0.2") as held:
        assert PortOwnerCheck().find_conflict(spec_for(held), None) is None
        assert ME in PortOwnerCheck().find_conflict(spec_for(held), None, any_address=True)


def test_the_container_of_a_unit_is_its_own(monkeypatch):
    own = listen()
    spec = spec_for(own)
    with process(own) as inside, process() as client:
        assert f"(pid {inside})" in PortOwnerCheck().find_conflict(spec, client)
        monkeypatch.setattr(processes, "container_of", lambda _: ("a", "docker"))
        monkeypatch.setattr(processes, "container_pid", lambda *_: inside)
        assert PortOwnerCheck().find_conflict(spec, client) is None
        assert PortOwnerCheck().find_conflict(spec, None) is None, "the next start removes it"
        monkeypatch.setattr(processes, "container_pid", lambda *_: None)
        with pytest.raises(UnitError) as caught:
            PortOwnerCheck().find_conflict(spec, client)
        assert caught.value.stable_code == "unit.port-owner"


WRAPPER = "bash -c 'exec -a docker bash -c \"echo; read\"'; true"  # a script with a child named docker


def test_a_script_around_docker_run_may_have_its_listener_outside():
    held = listen()
    spec = spec_for(held)
    with process(script=WRAPPER) as script, process() as plain, process(held) as server:
        assert PortOwnerCheck().find_conflict(spec, script, running=[(spec, script)]) is None
        named = f"(pid {server})"
        assert named in PortOwnerCheck().find_conflict(spec, None), "before the start"
        assert named in PortOwnerCheck().find_conflict(spec, plain), "no container is involved"
        other = spec.model_copy(update={"id": "kvtier-engine-b"})
        assert named in PortOwnerCheck().find_conflict(spec, script, running=[(other, server)])


def test_a_holder_that_is_older_than_the_script_is_not_its_container():
    with listen() as held, process(script=WRAPPER) as script:
        assert ME in PortOwnerCheck().find_conflict(spec_for(held), script)


def test_a_script_that_listens_itself_shares_its_port_with_nobody():
    own = listen()
    spec = spec_for(own)
    with process(own, script=WRAPPER) as script, process(listen(spec.ports[0])) as second:
        assert f"(pid {second})" in PortOwnerCheck().find_conflict(spec, script)


def test_the_published_port_of_a_detached_container_is_accepted():
    held = listen()
    spec = spec_for(held)
    with process() as script, process(held, script="printf docker-proxy >/proc/$$/comm; echo; read"):
        assert PortOwnerCheck().find_conflict(spec, script) is None
