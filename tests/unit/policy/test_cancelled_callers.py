"""A change goes on when its caller is cancelled, and an unexpected error of it is not lost."""

import asyncio
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.errors import ActionError
from kvtierd.policy.actions import NodeActions
from kvtierd.policy.holders import HolderRequests, PoolSizer


def adjust(work):
    unused = mock.Mock()
    return NodeActions(unused, mock.Mock(adjust=work), unused, unused, unused).adjust(unused)


def add_holder(work):
    return PoolSizer(mock.Mock(adjust=work)).add(1)


def take_request(work):
    change = mock.Mock(resize_unit="", remove_unit="")
    return HolderRequests(mock.Mock(add=work)).take(change, mock.Mock())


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
