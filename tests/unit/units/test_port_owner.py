"""Whose listener it is, with real sockets and processes."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess

import pytest

from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitSpec
from kvtierd.units import port_owner
from kvtierd.units.port_owner import PortOwnerCheck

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
        assert ME in check.conflict(spec, None)
        assert ME in check.conflict(spec, pid)
    assert check.conflict(spec, None) is None


def test_a_child_may_listen_but_nobody_beside_it():
    own, check = listen(), PortOwnerCheck()
    spec = spec_for(own)
    with process(own, script=f"cat <&0 & exec {own.fileno()}>&-; echo; wait") as pid:
        assert check.conflict(spec, pid) is None
        with listen(spec.ports[0]):
            assert ME in check.conflict(spec, pid)


def test_another_address_counts_only_when_asked_for():
    with listen(address="127.0.0.2") as held:
        assert PortOwnerCheck().conflict(spec_for(held), None) is None
        assert ME in PortOwnerCheck().conflict(spec_for(held), None, any_address=True)


def test_the_container_of_a_unit_is_its_own(monkeypatch):
    own = listen()
    spec = spec_for(own)
    with process(own) as inside, process() as client:
        assert f"(pid {inside})" in PortOwnerCheck().conflict(spec, client)
        monkeypatch.setattr(port_owner, "container_of", lambda _: ("a", "docker"))
        monkeypatch.setattr(port_owner, "container_pid", lambda *_: inside)
        assert PortOwnerCheck().conflict(spec, client) is None
        assert PortOwnerCheck().conflict(spec, None) is None, "the next start removes it"
        monkeypatch.setattr(port_owner, "container_pid", lambda *_: None)
        with pytest.raises(UnitError) as caught:
            PortOwnerCheck().conflict(spec, client)
        assert caught.value.stable_code == "unit.port-owner"
