"""Fixtures of the tests that run the real MemCache."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvtierd.emulator.build import EmulatedDriver, ensure_driver
from kvtierd.workload.demo import free_ports
from tests.e2e.real_endpoint import Endpoint
from tests.support.pool_files import no_pool_files_left
from tests.support.real_tier import RealTier


@pytest.fixture(autouse=True)
def pool_files_of_the_test() -> Iterator[None]:
    with no_pool_files_left():
        yield


@pytest.fixture(autouse=True, scope="module")
def pool_files_of_the_module() -> Iterator[None]:
    with no_pool_files_left():
        yield


@pytest.fixture(scope="session")
def driver(tmp_path_factory: pytest.TempPathFactory) -> EmulatedDriver:
    """The emulated driver, built once a session."""
    return ensure_driver(tmp_path_factory.mktemp("driver"))


@pytest.fixture
def make_tier(tmp_path: Path, driver: EmulatedDriver) -> Iterator[Callable[[], RealTier]]:
    """Makes tiers that end with the test: for tests that need more than one."""
    tiers: list[RealTier] = []

    def make() -> RealTier:
        tiers.append(RealTier(tmp_path / f"tier-{len(tiers)}", driver))
        return tiers[-1]

    yield make
    for tier in tiers:
        tier.close()


@pytest.fixture
def real_tier(make_tier: Callable[[], RealTier]) -> RealTier:
    """One real MemCache tier, with nothing started yet."""
    return make_tier()


@pytest.fixture
def endpoint(real_tier: RealTier, tmp_path: Path) -> Iterator[Callable[..., Endpoint]]:
    made: list[Endpoint] = []

    def make(**more: Any) -> Endpoint:
        ports = free_ports(2)
        made.append(Endpoint(real_tier, tmp_path, (ports[0], ports[1]), **more))
        return made[-1]

    yield make
    for one in made:
        one.close()
