"""A stopping broker lets requests finish before it closes their connections."""

import asyncio
from unittest.mock import Mock

import pytest

from flyq.net.shutdown import close_all


@pytest.mark.parametrize("last", [0, 1], ids=["connection", "other request"])
async def test_connections_are_aborted_only_after_everything_has_finished(last):
    loop = asyncio.get_running_loop()
    closed, request = pending = [loop.create_future(), loop.create_future()]
    pending[1 - last].set_result(None)
    loop.call_soon(pending[last].set_result, None)
    connection = Mock(closed=closed)
    await close_all([connection], [request], 60)
    assert pending[last].done()
    assert [call[0] for call in connection.method_calls] == ["shut_down", "abort"]


async def test_a_connection_that_does_not_finish_in_time_is_aborted():
    connection = Mock(closed=asyncio.get_running_loop().create_future())
    await close_all([connection], [], 0)
    assert connection.abort.called


async def test_a_broker_without_clients_does_not_wait():
    with pytest.raises(StopIteration):
        close_all([], [], 60).send(None)
