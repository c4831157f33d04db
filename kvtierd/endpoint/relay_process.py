"""A relay process: a ``PeerRelay`` whose channel to the endpoint is its standard input."""

import asyncio
import ctypes
import gc
import logging
import os
import signal
import socket
import sys

import uvloop

from kvtierd.base.tasks import BackgroundTasks
from kvtierd.endpoint.gate.wiring import RemoteGate
from kvtierd.endpoint.inbound.peer_relay import PeerRelay, RelayTimes
from kvtierd.endpoint.peers.certificates import HopTlsContexts
from kvtierd.endpoint.peers.channel import CHANNEL_VERSION, Message, RelayChannel
from kvtierd.endpoint.relay.garbage import collect_garbage_regularly
from kvtierd.endpoint.targets import HopTlsFiles

_PR_SET_PDEATHSIG = 1


async def _serve() -> None:
    """Executes the endpoint's messages from standard input, and exits the process when the endpoint is lost."""
    relay: PeerRelay
    gate = RemoteGate(on_lost=lambda: os._exit(1))
    background = BackgroundTasks()

    def handle_message(message: Message) -> None:
        """Creates the relay, updates the gate's flags or sends a report; other messages go to the relay."""
        nonlocal relay
        match message:
            case ["configure", times, tls, gate_socket]:
                certificates = None if tls is None else HopTlsContexts(HopTlsFiles(**tls))
                relay = PeerRelay(RelayTimes(*times), certificates, channel.send, gate)
                background.start("connecting to the gate", gate.connect(gate_socket))
            case ["gate", on]:
                gate.on = on
            case ["pause-saves", paused]:
                gate.pauses_saves = paused  # for new links
                relay.receive(message)
            case ["report"]:
                channel.send(["report", *relay.report()])
            case _:
                relay.receive(message)

    def handle_message_or_exit(message: Message) -> None:
        try:
            handle_message(message)
        except Exception:  # the next report would acknowledge it
            logging.getLogger(__name__).exception("cannot carry out %s", message[0])
            os._exit(1)

    channel = RelayChannel(socket.socket(fileno=os.dup(0)), handle_message_or_exit, lambda: os._exit(0))
    gc.freeze()
    collect_garbage_regularly()
    await asyncio.Event().wait()


def main() -> None:
    """Runs a relay that ignores SIGTERM and SIGINT and dies with its parent. Exits for another channel version."""
    if sys.argv[1:] != [str(CHANNEL_VERSION)]:
        sys.exit("this relay process belongs to another version of kvtierd: restart the endpoint")
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)  # also ends a frozen process
    for number in (signal.SIGTERM, signal.SIGINT):  # sent to the whole group, they are for the endpoint
        signal.signal(number, signal.SIG_IGN)
    logging.basicConfig(format="%(asctime)s %(levelname)s relay %(process)d: %(message)s")
    uvloop.run(_serve())


if __name__ == "__main__":
    main()
