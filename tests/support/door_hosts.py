"""Real doors and gateways before mock engines, without daemons."""

import contextlib
import http.client
import json
import random
import urllib.request

from kvtierd.gateway.relay.doors import REQUESTS, make_caller_context
from tests.support.door_lab import DoorProcess, describe_doors, write_identity
from tests.support.relay_lab import DRIVER, Gateway
from tests.support.waiting import wait_until


class DoorHosts:
    """Mock engines behind the first of some doors."""

    def __init__(self, root, stack, engines=1, doors=1):
        self.root, self.stack = root, stack
        self._maker = Gateway(root, stack)
        self.engines, self.workers = zip(
            *(self._maker.add_engine(f"a/e{n}/1") for n in range(engines)), strict=True
        )
        urls = {worker.id: worker.url for worker in self.workers}
        self.door = DoorProcess(root / "a", stack, urls)
        self.doors = {"a": self.door} | {
            name: DoorProcess(root / name, stack, {}, f"127.0.0.{number}")
            for number, name in enumerate("bc"[: doors - 1], 2)
        }
        for door in self.doors.values():
            door.start()
        for door in self.doors.values():
            wait_until(lambda door=door: is_answered(f"http://127.0.0.1:{door.probe_port}/"), 30, "the door")

    def add_gateway(self, name, choosers=(), **settings):
        identity = write_identity(self.root / name)
        gateway = Gateway(self.root / name, self.stack)
        gateway.tell(**describe_doors(identity, self.doors, choosers))
        gateway.write(DRIVER.render_workers(self.workers))
        gateway.start(**settings)
        wait_until(lambda: len(gateway.workers()) == len(self.workers), 30, gateway.log)
        if choosers:
            wait_for_chooser([gateway], self.door.address.host)
        return gateway

    def connect(self, identity):
        address = self.door.address
        context = make_caller_context(identity, address, REQUESTS)
        connection = http.client.HTTPSConnection(address.host, address.port, timeout=10, context=context)
        return self.stack.enter_context(contextlib.closing(connection))

    def connect_as_gateway(self):
        self.door.admit(identity := write_identity(self.root / "caller"))
        return self.connect(identity)

    def find_engine(self, gateway, prompt):
        """Returns the number of the engine that has answered."""
        status, headers, _ = gateway.request(
            "POST", "/v1/completions", json.dumps({"model": "m", "prompt": prompt}).encode()
        )
        assert status == 200
        return [worker.url for worker in self.workers].index(headers["X-SMG-Routed-Worker-Id"])


def is_answered(url):
    with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=5):
        return True


def wait_for_chooser(gateways, host):
    def has_chooser(gateway):
        with urllib.request.urlopen(gateway.plan.metrics_url, timeout=5) as page:
            return f'kvtierd_gateway_chooser{{host="{host}"}}' in page.read().decode()

    wait_until(lambda: all(map(has_chooser, gateways)), 30, f"the door at {host} chooses")


def text(seed, tokens=2000):
    return random.Random(seed).randbytes(2 * tokens).hex()
