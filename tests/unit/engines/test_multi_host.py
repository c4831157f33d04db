"""What a part of a multi-host engine tells the other parts of its options."""

import pytest

from kvtierd.cluster.membership import Membership
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.plan.engines.identity import short_hash
from kvtierd.settings import EngineSettings
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node

UNIT = "kvtier-engine-e"
ARGS = {"max-model-len": 4096, "upload": "hunter2"}


@pytest.fixture
async def parts(tmp_path, monkeypatch):
    node = make_node(tmp_path, UNIT)
    node.membership = mock_of(Membership, is_clustered=True, peer_facts=lambda _: {})
    monkeypatch.setattr(type(node), "spanned_nodes", lambda *_: (node.name, "other"))
    parts = MultiHostEngines(node)
    yield parts
    parts.cancel()


def tell(parts, args):
    node = parts._node
    engine = EngineSettings(name="e", plugin="x", args=args)
    node.settings = node.settings.model_copy(update={"engine": (engine,)})
    parts.run_round(node.plan)
    return parts.local_runs[0].options


async def test_the_hash_of_the_options_confirms_no_guess_of_a_hidden_value(parts):
    assert tell(parts, ARGS) == tell(parts, ARGS | {"upload": "letmein"})
    assert tell(parts, ARGS) != tell(parts, ARGS | {"max-model-len": 8192})  # the control


async def test_options_without_a_hidden_value_have_the_hash_that_0_7_0_compares(parts):
    args = {"max-model-len": 4096, "speculative-config": {"method": "mtp"}, "sizes": [1, 2]}
    assert tell(parts, args) == short_hash([args])


async def test_a_run_that_was_stored_with_its_hidden_values_keeps_its_options(parts):
    told = tell(parts, ARGS)
    parts._pairings[UNIT].options = short_hash([ARGS])
    tell(parts, ARGS)
    assert parts._pairings[UNIT].options == told
