import pytest

from kvtierd.emulator.build import ensure_driver


@pytest.fixture(scope="session")
def emulated_driver(tmp_path_factory):
    return ensure_driver(tmp_path_factory.mktemp("driver"))
