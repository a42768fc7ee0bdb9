"""A pending result reaches its one receiver, whether that listens, awaits or asks."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from flyq.model.errors import StorageFull
from flyq.net.pending import Listener, PendingResult

pytestmark = pytest.mark.interpreted  # a compiled class cannot be subclassed


class Results(Listener):
    def __init__(self):
        self.received = []

    def on_result(self, result):
        self.received.append(result)


def test_a_listener_gets_a_later_result():
    pending, results = PendingResult(), Results()
    pending.listen(results)
    assert results.received == []
    pending.settle("reply")
    assert results.received == ["reply"]


def test_a_listener_gets_an_earlier_result_at_once():
    pending, results = PendingResult(), Results()
    pending.settle("reply")
    pending.listen(results)
    assert results.received == ["reply"]


def test_a_known_result_is_returned_or_raised():
    succeeding, failing = PendingResult(), PendingResult()
    assert succeeding.result_or_self() is succeeding
    succeeding.settle("reply")
    failing.settle(StorageFull("full"))
    assert succeeding.result_or_self() == "reply"
    with pytest.raises(StorageFull):
        failing.result_or_self()


async def test_an_awaited_result_is_returned_or_raised():
    succeeding, failing = PendingResult(), PendingResult()
    asyncio.get_running_loop().call_soon(succeeding.settle, "reply")
    assert await succeeding == "reply"
    asyncio.get_running_loop().call_soon(failing.settle, StorageFull("full"))
    with pytest.raises(StorageFull):
        await failing


async def test_the_result_for_a_cancelled_caller_is_dropped_silently():
    asyncio.get_running_loop().set_exception_handler(reported := Mock())
    pending = PendingResult()
    caller = asyncio.ensure_future(pending)
    await asyncio.sleep(0)
    caller.cancel()
    pending.settle("reply")
    await asyncio.gather(caller, return_exceptions=True)
    reported.assert_not_called()
