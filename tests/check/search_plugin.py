"""Pytest hooks for ``make search``: they run the tests that are marked ``search``, in a seeded order, for some time."""

import random
import time

import pytest

DEFAULT_SEED = 1000  # beyond the seeds of the checks
_END_AT = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--search-minutes", type=float, help="run the searches, and begin none after this time")
    parser.addoption("--search-seed", type=int, default=DEFAULT_SEED, help="for their order and their cases")


@pytest.fixture(scope="session")
def fresh_seed(pytestconfig: pytest.Config) -> int:
    """The seed of this run of ``make search``."""
    seed: int = pytestconfig.option.search_seed
    print(f"--search-seed {seed}")  # shown with a failure
    return seed


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.search_minutes is None:
        return
    config.hook.pytest_deselected(items=[item for item in items if not item.get_closest_marker("search")])
    items[:] = [item for item in items if item.get_closest_marker("search")]
    items.sort(key=lambda item: random.Random(f"{config.option.search_seed} {_group_of(item)}").random())


def _group_of(item: pytest.Item) -> str:
    """Tests on real parts stay together by file, in their order, since they share nodes and guests."""
    is_on_real_parts = any(item.get_closest_marker(name) for name in ("real", "root"))
    return item.nodeid.partition("::")[0] if is_on_real_parts else item.nodeid


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    minutes = item.config.option.search_minutes
    if minutes is None:
        return
    now = time.monotonic()
    if now > item.config.stash.setdefault(_END_AT, now + 60 * minutes):
        pytest.exit("the search's time is over", returncode=1 if item.session.testsfailed else 0)
