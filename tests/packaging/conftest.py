"""Fixtures: the packages, and a small Debian to install them into."""

from pathlib import Path

import pytest

from tests.support.debian import BUILD_SECONDS, CannotHaveError, Debian, debian_image
from tests.support.packages import checkout_release


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Whichever test comes first waits for the packages."""
    for item in items:
        item.add_marker(pytest.mark.timeout(BUILD_SECONDS))


@pytest.fixture(scope="session")
def dist() -> Path:
    return checkout_release()


@pytest.fixture(scope="session")
def image() -> Path:
    """A small Debian as an archive."""
    try:
        return debian_image()
    except CannotHaveError as error:
        pytest.skip(str(error))


@pytest.fixture(scope="module")
def debian(image: Path, tmp_path_factory: pytest.TempPathFactory) -> Debian:
    """A small Debian with nothing of kvtierd in it."""
    return Debian.unpack(image, tmp_path_factory.mktemp("debian"))
