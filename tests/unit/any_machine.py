"""Makes the unit tests independent of this machine's memory, listeners and speed. conftest.py applies it to all."""

import inspect

import psutil

from kvtierd.base.http import fetch_text, http_request
from kvtierd.base.sockets import ALL_PORTS, listeners_on, socket_inodes
from kvtierd.control.client import ControlClient
from kvtierd.doctor.run import run_checks
from kvtierd.drivers import BoundedDriver
from kvtierd.endpoint.control import EndpointControl
from kvtierd.host import inventory
from kvtierd.host.memory import MemoryFindings, read_memory
from kvtierd.host.network import read_ports
from kvtierd.host.software.interpreters import probe_interpreter
from kvtierd.memcache.rest import MetaClient
from tests.support.waiting import PATIENCE_SECONDS

MEMORY = MemoryFindings(
    total_bytes=64 << 30,
    available_bytes=48 << 30,
    kernel_page_size_bytes=4096,
    default_hugepage_size_bytes=None,
    hugepages=(),
    numa_nodes=(),
    shm_total_bytes=32 << 30,
)
# The product's deadlines of a few seconds, which tests pass through on their way to something else.
DEADLINE_CONSTANTS = (
    "kvtierd.cli.completion.CALL_SECONDS",
    "kvtierd.doctor.bundle.PART_SECONDS",
    "kvtierd.doctor.run.CHECK_SECONDS",
    "kvtierd.drivers.GATEWAY_CALL_SECONDS",
    "kvtierd.engines.output.DRIVER_SECONDS",
    "kvtierd.engines.probes.DRIVER_SECONDS",
    "kvtierd.engines.scraper.DRIVER_SECONDS",
    "kvtierd.host.inventory.FILES_TIMEOUT_SECONDS",
    "kvtierd.plan.engines.pool_options.CALL_SECONDS",
)
DEADLINE_ARGUMENTS = (
    (BoundedDriver.__init__, "seconds"),
    (ControlClient.__init__, "call_seconds"),
    (EndpointControl.__init__, "timeout_seconds"),
    (MetaClient.__init__, "timeout_seconds"),
    (run_checks, "all_seconds"),
    (fetch_text, "timeout_seconds"),
    (http_request, "timeout_seconds"),
    (inventory.take_inventory, "python_timeout_seconds"),
    (probe_interpreter, "timeout_seconds"),
)


def fix_inventory(patch):
    """An inventory of this machine has ``MEMORY``, and only the listeners of the test's own processes."""
    patch.setattr(inventory, "read_memory", _fixed_memory)
    patch.setattr(inventory, "read_ports", _own_ports)
    patch.setattr("kvtierd.node.planning.inputs.room_outside_shm_bytes", lambda *_: None)


def lengthen_deadlines(patch):
    """A test that is about one of these deadlines sets it itself."""
    for name in DEADLINE_CONSTANTS:
        patch.setattr(name, PATIENCE_SECONDS)
    for marked, argument in DEADLINE_ARGUMENTS:
        function = inspect.unwrap(marked)  # a system call's defaults are those of the wrapped function
        assert argument in function.__kwdefaults__, f"{function.__qualname__} has no {argument}"
        patch.setattr(function, "__kwdefaults__", function.__kwdefaults__ | {argument: PATIENCE_SECONDS})


def _fixed_memory(view):
    return MEMORY if view.live else read_memory(view)


def _own_ports(view):
    if not view.live:
        return read_ports(view)
    test = psutil.Process()
    own_pids = {process.pid for process in (test, *test.children(recursive=True))}
    own_sockets = {inode for pid in own_pids for inode in socket_inodes(pid) or ()}
    is_listening = any(listener.inode in own_sockets for listener in listeners_on(ALL_PORTS))
    if not is_listening:
        return ()  # spares the search through the open files of every process
    return tuple(owner for owner in read_ports(view) if owner.pid in own_pids)
