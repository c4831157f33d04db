"""Plans of a node whose settings have no [pool]."""

import pytest
from pydantic import ValidationError

from kvtierd.plugins import load_plugins
from kvtierd.settings import Settings
from tests.support.plan_lab import engine, host, plan


@pytest.mark.parametrize("runner", [{}, {"runner": "docker", "image": "engine:1"}])
@pytest.mark.parametrize("plugin", ["vllm-ascend", "sglang", "refengine"])
def test_only_the_engine_is_planned_and_memcache_is_not_needed(plugin, runner):
    settings = Settings(engine=[engine(plugin=plugin, model="/models/m", devices=[0], **runner)])
    made = plan(settings, host("a2-2cards", memcache=()), load_plugins().drivers)
    assert made.refusals == ()
    assert [(u.kind, u.uses_pool, u.after) for u in made.units] == [("engine", False, ())]
    assert all("/engines/e/" in file.path for file in made.files)
    assert (made.meta, made.hugepages.pages) == (None, 0)


def test_an_engine_that_uses_the_pool_is_refused():
    made = plan(Settings(engine=[engine()]), host("a2-2cards"))
    assert [r.code for r in made.refusals] == ["engine.needs-pool"]


def test_settings_without_pool_and_engines_are_invalid():
    with pytest.raises(ValidationError, match=r"pool\.dram"):
        Settings()


def test_the_defaults_of_the_pool_are_parsed_for_the_policy():
    assert Settings(engine=[engine()]).pool.host_free == 4 * 1024**3
