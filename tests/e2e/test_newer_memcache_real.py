"""The real MemCache 1.3.0 under a later name, and with the files for a later release."""

import pytest

from kvtierd.mmc_conf.model import MetaConf
from kvtierd.mmc_conf.render import WORLD_SIZE, render_meta
from tests.support import full_pool
from tests.support.demo_node import endpoint_status
from tests.support.full_pool import client_of, pool_node
from tests.support.interpreters import memcache_distribution, memcache_python_with

pytestmark = [pytest.mark.real, pytest.mark.cluster]

LATER = "1.4.0"


@pytest.fixture
def later_python(tmp_path):
    """An interpreter whose MemCache calls itself ``LATER``."""
    for name in ("memcache_hybrid", "memfabric_hybrid"):
        metadata = memcache_distribution(name).read_text("METADATA")
        directory = tmp_path / "names" / f"{name}-{LATER}.dist-info"
        directory.mkdir(parents=True)
        (directory / "METADATA").write_text(metadata.replace("\nVersion: 1.3.0", f"\nVersion: {LATER}"))
    return memcache_python_with(tmp_path / "environment", tmp_path / "names")


@pytest.mark.parametrize("admitted", [[], [LATER]], ids=["keys-written", "admitted"])
def test_a_later_release_keeps_its_blocks_through_a_crash_only_if_it_is_admitted(later_python, admitted):
    settings = {"meta": {"python": later_python, "version": "1.3.0"}, "pool": {"admitted_memcache": admitted}}
    with pool_node(settings) as node, client_of(node) as client:
        assert node.status().memcache_version == LATER
        assert endpoint_status(node)["gate"]["on"] == bool(admitted)
        after = full_pool.suffer(node, client, full_pool.kill_metaservice)
        purges = [event.message for event in node.client.events() if event.kind == "tier.purged"]
    assert after.wrong == 0
    assert (after.readable > 1) == bool(admitted)  # one is that of ``wait_until_usable``
    assert [f"not with {LATER}" in message for message in purges] == ([] if admitted else [True])


def test_the_metaservice_gets_its_world_size_only_from_1_5_on_since_1_3_0_refuses_it(real_tier):
    def start_with_keys_of(version):
        lines = render_meta(MetaConf(world_size=512), version).splitlines()
        keys = dict(line.split(" = ") for line in lines if not line.startswith("#"))
        not_of_this_tier = {key: value for key, value in keys.items() if not key.endswith(("_url", "_path"))}
        return real_tier.start_meta(conf=not_of_this_tier, wait=False)

    refusing = start_with_keys_of("1.5.0")
    refusing.wait(60)
    assert WORLD_SIZE in refusing.output()
    real_tier.await_health(start_with_keys_of("1.3.0"))
