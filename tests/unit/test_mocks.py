"""A mock of one of kvtierd's classes refuses the names that the class lacks."""

import pytest

from kvtierd.base.events import EventLog
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.pool.controller import PoolController
from kvtierd.pool.link import PoolLink
from tests.support.mocks import mock_of


@pytest.mark.parametrize(
    "make",
    [
        lambda: mock_of(Node),
        lambda: mock_of(Node).settings.daemon,
        lambda: mock_of(Node).plan,
        lambda: mock_of(Node).view("unit"),
        lambda: mock_of(PoolLink).pool_view,
        lambda: mock_of(PoolLink).controller,
        lambda: mock_of(PoolController).removal,
        lambda: mock_of(PoolController)._machine,
    ],
    ids=["itself", "field", "optional", "result", "property", "annotated", "constructed", "parameter"],
)
def test_an_unknown_name_is_neither_read_nor_set(make):
    instance = make()
    assert not hasattr(instance, "renamed")
    with pytest.raises(AttributeError, match="renamed"):
        instance.renamed = 1


@pytest.mark.parametrize("name", ["renamed", "events.renamed"])
def test_an_unknown_name_is_not_configured(name):
    with pytest.raises(AttributeError, match="renamed"):
        mock_of(Node, **{name: 1})


def test_fields_and_instance_attributes_are_present():
    assert mock_of(NodePlan, master="a").master == "a"
    assert mock_of(PoolLink, controller=None).controller is None
    assert isinstance(mock_of(Node).events, EventLog)


async def test_a_coroutine_method_is_awaited():
    keeper = mock_of(PoolController)
    assert not hasattr(await keeper.fetch_pool(), "renamed")
    keeper.fetch_pool.assert_awaited_once_with()
