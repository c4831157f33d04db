"""Plans for every MemCache release."""

import pytest

from kvtierd.mmc_conf.versions import KNOWN_VERSIONS
from tests.support.plan_lab import GIB, configured, engine, host, plan


def planned(version, name="a2-8cards", **pool):
    settings = configured(meta={"version": version}, pool={"dram": 64 * GIB, **pool}, engine=[engine()])
    return plan(settings, host(name))


def notes(made):
    return {note.code: note.message for note in made.notes}


@pytest.mark.parametrize("name", ["a2-8cards", "a3-16dies"])
@pytest.mark.parametrize("version", [str(version) for version in KNOWN_VERSIONS])
def test_every_known_release_gets_a_plan_and_older_ones_a_note(version, name):
    made = planned(version, name)
    assert not made.refusals
    assert ("memcache.old" in notes(made)) == (version != "1.3.0")


def test_the_note_names_only_the_limits_of_that_release():
    assert "SSD" in notes(planned("1.1.6"))["memcache.old"]
    assert "SSD" not in notes(planned("1.2.1"))["memcache.old"]


@pytest.mark.parametrize(
    ("version", "placement"), [("1.0.0", "engine"), ("1.1.0", "engine"), ("1.1.1", "standalone")]
)
def test_an_a3_gets_pool_holders_only_where_engines_may_bring_no_memory(version, placement):
    made = planned(version, "a3-16dies")
    assert made.pool.placement == placement
    assert ("memcache.placement" in notes(made)) == (placement == "engine")


def test_pool_holders_that_cannot_work_are_refused_with_one_reason():
    (refusal,) = planned("1.0.0", "a3-16dies", placement="standalone").refusals
    assert refusal.code == "memcache.placement"
    assert 'placement = "engine"' in refusal.hint


def test_1_1_has_no_pool_holders_over_shared_memory():
    assert planned("1.1.6", "a3-16dies", protocol="host_shm").pool.placement == "engine"


def test_the_hint_for_a_newer_release_says_what_is_untested():
    (refusal,) = planned("1.4.0").refusals
    assert refusal.code == "conf.version"
    assert "1.3.0" in refusal.hint
    assert "endpoint's protocol is untested" in refusal.hint
