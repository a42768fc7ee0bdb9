"""Dispatch of messages from other brokers, and fire-and-forget commands."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

import pytest

from flyq.broker.cluster.peer_dispatcher import PeerDispatcher
from flyq.broker.cluster.proposals import MAX_IN_FLIGHT, Proposals
from flyq.metadata.commands.commands import DeleteTopic, decode_command
from flyq.metadata.commands.reply import error_reply
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from flyq.model.errors import NotAvailable, NotReady, UnknownTopicId, UnsupportedVersion
from flyq.raft.interfaces import Applied
from flyq.replica.core.messages import PeerFrame
from flyq.replica.peers.calls import Method


class Partitions:
    def __init__(self) -> None:
        self.received: list[Any] = []

    def peer_frame(self, frame: PeerFrame) -> None:
        self.received.append(frame)

    def peer_lost(self, peer: int) -> None:
        self.received.append(peer)


async def test_messages_are_routed_to_their_handlers() -> None:
    refused: list[int] = []
    dispatcher, partitions, frame = PeerDispatcher(refused.append), Partitions(), PeerFrame(2, 1, 1, 0)
    dispatcher.peer_connected(2)
    dispatcher.peer_frame(2, frame)  # B1: no handler is attached yet
    dispatcher.peer_lost(2)
    dispatcher.partitions = partitions
    dispatcher.peer_frame(2, frame)
    dispatcher.peer_lost(2)
    dispatcher.peer_refused(3)
    assert (partitions.received, refused) == ([frame, 2], [3])


async def test_calls_before_and_after_a_handler_is_registered() -> None:
    dispatcher = PeerDispatcher(lambda peer: None)
    with pytest.raises(NotReady):
        dispatcher.peer_call(2, Method.FORWARD, b"", memoryview(b""))
    with pytest.raises(UnsupportedVersion, match="method 77"):
        dispatcher.peer_call(2, 77, b"", memoryview(b""))

    async def handler(peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[bytes]]:
        return body + bytes(payload), [str(peer).encode()]

    dispatcher.serve(Method.FORWARD, handler)
    assert await dispatcher.peer_call(2, Method.FORWARD, b"a", memoryview(b"b")) == (b"ab", [b"2"])


async def test_command_outcomes_are_only_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    seen: list[int] = []
    image = MetadataImage("c")

    async def propose(command: bytes) -> Applied:
        decoded = decode_command(command)
        assert isinstance(decoded, DeleteTopic)
        seen.append(decoded.topic_id)
        if decoded.topic_id == 1:
            raise NotAvailable("there is no leader")
        return Applied(1, Outcome(error_reply(UnknownTopicId("gone")), (), image, image))

    proposals = Proposals(propose)
    for topic_id in (1, 2):
        proposals(DeleteTopic(topic_id))
    await asyncio.gather(*proposals._tasks)
    assert seen == [1, 2]
    assert "DeleteTopic was not confirmed: there is no leader" in caplog.text
    assert "DeleteTopic was refused: gone" in caplog.text


async def test_pending_commands_are_bounded_and_end_with_the_broker() -> None:
    async def propose(command: bytes) -> Applied:
        await asyncio.Event().wait()
        raise AssertionError

    proposals = Proposals(propose)
    for _ in range(MAX_IN_FLIGHT + 3):
        proposals(DeleteTopic(1))
    assert (len(proposals._tasks), proposals.dropped) == (MAX_IN_FLIGHT, 3)
    await proposals.stop()
    assert not proposals._tasks
    proposals(DeleteTopic(1))
    assert not proposals._tasks
