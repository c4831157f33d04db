"""A limit of kvtierd's own outlasts a start, and one of the operator's does not."""

import asyncio

import pytest

from kvtierd.base.deadline import CHECK_SECONDS, LONGEST_WAIT_SECONDS, Deadline, WaitLimit, wait_timeout


def test_even_endless_starts_end_the_wait():
    deadline = Deadline(WaitLimit(60, follows_starts=True), 0)
    deadline.extend_for_start(LONGEST_WAIT_SECONDS + 60)
    assert deadline.has_passed(LONGEST_WAIT_SECONDS + 60)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("follows_starts", "waited_seconds"), [(True, 3660), (False, 60)])
async def test_the_timeout_counts_from_the_end_of_the_start(follows_starts, waited_seconds):
    loop = asyncio.get_running_loop()
    began = loop.time()
    with pytest.raises(TimeoutError):
        async with wait_timeout(WaitLimit(60, follows_starts), lambda: loop.time() - began < 3601):
            await asyncio.Event().wait()
    assert loop.time() - began == pytest.approx(waited_seconds, abs=CHECK_SECONDS)
