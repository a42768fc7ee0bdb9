"""A mock or wrapper of `Producer.send` gets exactly the application's arguments."""

from unittest import mock

import pytest

import flyq
from tests.support.clients.fake_broker import FakeBroker

CALLS = [
    mock.call("t"),
    mock.call("t", b"v", key=b"k"),
    mock.call("t", None, key=None),
    mock.call(topic="t", value=b"v"),
    mock.call("t", b"v", tenant="of the wrapper"),
]


@pytest.mark.parametrize("raise_errors", [False, True])
async def test_the_arguments_are_unchanged(raise_errors):
    async with FakeBroker() as broker, flyq.connect(broker.address) as client:
        broker.add_topic("t")
        producer = client.producer(raise_errors=raise_errors)
        with mock.patch("flyq.Producer.send") as send:
            for call in CALLS:
                await producer.send(*call.args, **call.kwargs)
        assert send.await_args_list == CALLS
        assert (await (await producer.send("t", b"v"))).offset == 0
