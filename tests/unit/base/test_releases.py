"""The floor of live upgrades."""

import pytest

from kvtierd import __version__
from kvtierd.base.releases import PREVIOUS_RELEASE, judge_releases
from tests.support.releases import LIVE_UPGRADES, RELEASES


def test_the_floor_is_a_release_before_this_version():
    assert PREVIOUS_RELEASE in RELEASES.keys() - {__version__}


@pytest.mark.parametrize("version", [*LIVE_UPGRADES, __version__, "0.10.0", "1.0.0rc1", "", "unknown"])
def test_a_later_or_unknown_version_passes(version):
    assert judge_releases({"a": version}) is None


def test_one_refusal_names_all_that_is_too_old():
    refusal = judge_releases({"a": "0.6.9", "b": PREVIOUS_RELEASE, "c": "0.6.0 or older"})
    assert (refusal.code, refusal.subject) == ("upgrade.too-old", "a, c")
    assert refusal.cause == "a runs 0.6.9, c runs 0.6.0 or older"
