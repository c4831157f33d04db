"""What is derived from an immutable model is computed once, and never taken for a copy's."""

from unittest import mock

from kvtierd.cluster import coordination
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.network.addresses import allowed_engine_hosts
from kvtierd.units.views import placeholder_spec
from tests.support.plan_lab import configured, engine, host, plan


def unit(*argv):
    return UnitSpec(id="kvtier-engine-a", kind="engine", name="a", argv=argv)


def test_a_result_is_no_part_of_the_model():
    used = unit("serve")
    assert used.digest
    assert used == unit("serve")
    assert used.model_dump() == unit("serve").model_dump()


def test_a_changed_copy_has_results_of_its_own():
    used = unit("serve")
    assert not used.masked_values
    before = used.digest
    changed = used.model_copy(update={"argv": ("serve", "--api-key", "hunter2")})
    assert changed.digest == unit(*changed.argv).digest != before
    assert changed.masked_values == {"hunter2"}

    made = plan(configured(engine=[engine()]), host("a2-8cards"))
    assert made.unit(used.id) is None
    assert made.model_copy(update={"units": (used,)}).unit(used.id) is used


def test_what_each_round_asks_for_is_computed_once():
    spec = unit("serve", "--api-key", "hunter2")
    assert spec.digest is spec.digest
    assert spec.masked_values is spec.masked_values
    assert placeholder_spec(spec.id) is placeholder_spec(spec.id)
    settings = configured()
    assert allowed_engine_hosts(settings) is allowed_engine_hosts(settings)


def test_heartbeats_share_one_digest_of_the_settings():
    settings = configured()
    with mock.patch.object(coordination, "_shared_settings", wraps=coordination._shared_settings) as dump:
        assert coordination.make_node_facts(None, settings) == coordination.make_node_facts(None, settings)
    assert dump.call_count == 1
