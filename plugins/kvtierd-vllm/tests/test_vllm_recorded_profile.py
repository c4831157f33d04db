"""Which recorded profile stands in for an engine that cannot be asked."""

import pytest

from kvtierd.drivers import recorded_profile


@pytest.mark.parametrize(
    ("version", "minor"),
    [
        ("0.23.0", "0.23."),
        ("0.23.0rc1", "0.23."),
        ("0.23.5", "0.23."),
        ("0.30.0.post2", "0.30."),
        ("0.14.0", "0.13."),
        ("0.1", "0.13."),
    ],
)
def test_the_same_minor_version_comes_first(version: str, minor: str) -> None:
    assert str(recorded_profile("kvtierd_vllm.profiles", "vllm-ascend", version).version).startswith(minor)
