"""Runs the load generator and the fake server on one event loop with a simulated clock.

The clock advances only when no task can run, so measured times are exactly the server's delays on any machine.
"""

import asyncio
import selectors
import socket
import time
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

from aiohttp import web

from kvtierd.tools.load import client, runner, start


class SkippingSelector(selectors.DefaultSelector):
    """Advances ``now`` instead of waiting."""

    now = 1.0

    def select(self, timeout=None):
        events = super().select(0)
        if not events:
            assert timeout is not None, "deadlock: no I/O and no timer"
            self.now += timeout
        return events


class SimulatedLoop(asyncio.SelectorEventLoop):
    """Connects every client to ``server`` by a socket pair, which, unlike TCP, never has data in transit."""

    server = None

    def __init__(self):
        self.clock = SkippingSelector()
        super().__init__(self.clock)

    def time(self):
        return self.clock.now

    async def start_connection(self, *_, **__):
        client_end, server_end = socket.socketpair()
        await self.connect_accepted_socket(self.server, server_end)
        return client_end


@contextmanager
def simulated(server):
    """Like ``fake_openai.serving``, in simulated time."""
    with asyncio.Runner(loop_factory=SimulatedLoop) as tasks:
        loop = tasks.get_loop()
        app = web.AppRunner(server.app(), shutdown_timeout=0.1)
        tasks.run(app.setup())
        loop.server = app.server
        clock = SimpleNamespace(perf_counter=loop.time, time=time.time)
        try:
            with (
                patch("aiohappyeyeballs.start_connection", loop.start_connection),
                patch.object(start, "uvloop", tasks),
                patch.object(runner, "time", clock),
                patch.object(client, "time", clock),
            ):
                yield "http://127.0.0.1"
        finally:
            tasks.run(app.cleanup())
