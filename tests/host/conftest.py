"""Fixtures: this version's packages, and test hosts with them."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.host.npu_host import GUEST, NpuHost, can_lock_memory, npu_host
from tests.support.guest import CannotBootError, image
from tests.support.packages import checkout_release


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Whichever test comes first waits for root file system, image and packages."""
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            for mark in (pytest.mark.root, pytest.mark.timeout(1200)):
                item.add_marker(mark)


@pytest.fixture(scope="session")
def dist() -> Path:
    """This version's packages. KVTIERD_TEST_DIST names built ones."""
    try:
        image(GUEST)
    except CannotBootError as error:
        pytest.skip(f"no guest can be booted here: {error}")
    return checkout_release()


@pytest.fixture
def boot(dist: Path) -> Iterator[Callable[..., NpuHost]]:
    """Boots a host for this test alone; it takes the keywords of ``npu_host``."""
    with contextlib.ExitStack() as hosts:
        yield lambda **how: hosts.enter_context(npu_host("own", **{"dist": dist, **how}))


@pytest.fixture(scope="session")
def shared_host(dist: Path) -> Iterator[NpuHost]:
    """One A2 host with docker for all tests that can share it; for fixtures that outlive a test."""
    with npu_host("shared", dist) as host:
        yield host


@pytest.fixture
def host(shared_host: NpuHost) -> Iterator[NpuHost]:
    """The shared host with nothing running. A test puts back what ``reset`` does not."""
    shared_host.reset()
    yield shared_host
    shared_host.reset()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if not can_lock_memory():
        terminalreporter.write_line("left out: this machine lets nobody lift the limit of locked memory")
