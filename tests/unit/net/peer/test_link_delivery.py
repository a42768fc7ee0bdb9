"""A peer link yields to the event loop between messages that take long to handle."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from flyq.net.peer.frame import KIND_HELLO, KIND_MESSAGE, encode_frame
from flyq.net.peer.link import Link
from flyq.net.peer.transport import Hello, encode_hello
from flyq.replica.peers.network import PEER
from flyq.security.tls.peer_tls import TlsPipe
from tests.support.raft.pki import TestAuthority
from tests.support.waiting import until


@pytest.mark.parametrize("secure", [False, True])
async def test_slow_messages_are_delivered_in_order_over_several_iterations(tmp_path: Path, secure: bool) -> None:
    tls = TestAuthority(tmp_path).tls(1)
    link, peer = Link(PEER, tls.server if secure else None, server=True), TlsPipe(tls.client, server=False)
    transport = Mock(write=peer.feed if secure else Mock(), is_closing=lambda: False)

    def send(data: bytes = b"") -> None:
        if secure:
            if data:
                peer.send(data)
            data = peer.to_network()
        link.get_buffer(-1)[: len(data)] = data
        link.buffer_updated(len(data))

    link.connection_made(transport)
    if secure:
        peer.start()
        send()
        send()
    await link.secured()
    link.trust()
    send(encode_frame(KIND_HELLO, encode_hello(Hello("c", 2, 1, bytes(16)), PEER.protocol)))
    await link.receive_hello()
    received: list[Any] = []
    link.open(received.append, received.append)
    # Each message takes 3 ms of this clock.
    link._loop = Mock(time=lambda: 0.003 * len(received), call_soon=asyncio.get_running_loop().call_soon)
    transport.reset_mock()

    messages = [bytes([number]) for number in range(5)]
    send(b"".join(encode_frame(KIND_MESSAGE, message) for message in messages))
    for count in (2, 4):
        assert received == messages[:count]
        transport.pause_reading.assert_called()
        transport.resume_reading.assert_not_called()
        await asyncio.sleep(0)
    assert received == messages
    transport.resume_reading.assert_called_once()
    transport.abort.assert_not_called()


@pytest.mark.parametrize("ending", ["close_notify", "tcp"])
async def test_a_paused_link_delivers_the_messages_before_a_close(tmp_path: Path, ending: str) -> None:
    tls, loop = TestAuthority(tmp_path).tls(1), asyncio.get_running_loop()
    settings = replace(PEER, delivery_seconds=0.0)  # pauses after each message
    receiver = Link(settings, tls.server, server=True)
    sender = Link(settings, tls.client, server=False)
    links = (receiver, sender)
    for link, sock in zip(links, socket.socketpair(), strict=True):
        await loop.connect_accepted_socket(lambda link=link: link, sock)
    for link in links:
        await link.secured()
        link.trust()
        link.send_hello(Hello("c", 2, 1, bytes(16)))
    received: list[Any] = []
    for link in links:
        await link.receive_hello()
        link.open(lambda message: received.append(bytes(message)), received.append)

    messages = [b"%-1000d" % number for number in range(100)]
    for message in messages:
        assert sender.send([message], flush=True)
    if ending == "close_notify":
        await sender.close(30)
    else:
        await until(lambda: not sender.unsent, pause=0)
        sender._transport.close()
    await asyncio.wait_for(receiver.closed, 30)
    assert received == messages
