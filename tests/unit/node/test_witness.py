"""A witness is recognised by the same settings as any other node."""

import pytest

from kvtierd.errors import ClusterError
from kvtierd.node.joining.witness import is_witness
from kvtierd.settings import Settings

PEERS = [{"name": n, "address": f"127.0.0.{i}", "witness": n == "w"} for i, n in enumerate("abw", start=2)]


def settings(address):
    return Settings(
        node={"address": address}, pool={"dram": 1 << 30}, cluster={"mode": "lease", "peers": PEERS}
    )


def test_the_address_in_the_settings_identifies_a_witness():
    assert is_witness(settings("127.0.0.4"), required=True)
    with pytest.raises(ClusterError) as refused:
        is_witness(settings("127.0.0.2"), required=True)
    assert refused.value.stable_code == "cluster.no-witness"
