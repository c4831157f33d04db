"""A change goes on when its caller is cancelled, and an unexpected error of it is not lost."""

import asyncio
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.cluster.peers.server import HolderChange
from kvtierd.engines.l3 import L3Control
from kvtierd.errors import ActionError
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.state import Node
from kvtierd.policy.actions import NodeActions
from kvtierd.policy.interface import ActionInterface
from kvtierd.policy.pool_sizer import HolderRequests, PoolSizer
from kvtierd.pool.link import PoolLink
from tests.support.mocks import mock_of


def adjust(work):
    unused = mock.Mock()
    return NodeActions(
        mock_of(Node), mock_of(SettingsApplier, adjust=work), mock_of(PoolLink), mock_of(L3Control), unused
    ).adjust(unused)


def add_holder(work):
    return PoolSizer(mock_of(ActionInterface, adjust=work)).add_holder(1)


def take_request(work):
    change = mock_of(HolderChange, resize_unit="", remove_unit="")
    return HolderRequests(mock_of(PoolSizer, add_holder=work)).execute_once(change, mock.Mock())


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("call", [adjust, add_holder, take_request])
@pytest.mark.parametrize(("error", "counts"), [(KeyError("a bug"), [2]), (ActionError("refused"), [])])
async def test_only_an_unexpected_error_is_a_failure(monkeypatch, call, error, counts):
    monkeypatch.setattr(tasks, "_failures", {})

    async def fail_later(_):
        await asyncio.sleep(2)
        raise error

    for _ in range(2):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call(fail_later), 1)
        await asyncio.sleep(2)
    assert [failure.count for failure in tasks.repeated_failures()] == counts
