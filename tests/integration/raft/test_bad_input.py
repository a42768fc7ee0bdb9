"""A real process rejects bad input on its Raft port, without changing state or using much memory (RF15)."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from flyq.model.cbor import encode as encode_cbor
from flyq.model.limits import MAX_RAFT_MESSAGE, MAX_UNAUTHENTICATED_PEERS
from flyq.net.peer.frame import KIND_HELLO, KIND_MESSAGE, encode_frame
from flyq.net.peer.transport import Hello, encode_hello
from flyq.raft import messages
from flyq.security.tls.peer_tls import load_peer_tls
from tests.support.raft.cluster import CLUSTER, Load, NodeProcess, RaftCluster
from tests.support.raft.pki import TestAuthority

pytestmark = pytest.mark.slow

MIB = 2**20
ALLOWED = 64 * MIB


class Target:
    """A node that leads under load while it is attacked, and its address."""

    def __init__(self, cluster: RaftCluster, node: NodeProcess, load: Load) -> None:
        self.cluster, self.node, self.load = cluster, node, load
        self.host, self.port = cluster.addresses[node.node_id]

    async def refused(self) -> dict[str, int]:
        return (await self.node.call("status"))["refused"]

    async def dial(self, context: ssl.SSLContext | None = None) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection(self.host, self.port, ssl=context)


@pytest.fixture
async def target(
    request: pytest.FixtureRequest, cluster_of: Callable[..., Awaitable[RaftCluster]]
) -> AsyncIterator[Target]:
    cluster = await cluster_of(**getattr(request, "param", {}))
    leader = await cluster.leader()
    load = Load(cluster, width=4)
    load.start()
    await load.confirm(500)
    before = (await leader.call("memory"))["peak"]
    term = (await leader.call("status"))["term"]
    yield Target(cluster, leader, load)
    await load.confirm(100)
    await load.stop()
    grown = (await leader.call("memory"))["peak"] - before
    assert grown <= ALLOWED, f"{grown / MIB:.0f} MiB more"
    status = await leader.call("status")
    assert (status["leads"], status["term"]) == (True, term), "the attack cost the leadership"
    await load.check()


async def drained(reader: asyncio.StreamReader) -> None:
    with contextlib.suppress(OSError):
        while await asyncio.wait_for(reader.read(65536), 30):
            pass


async def test_unauthenticated_peers(target: Target, tmp_path: Path) -> None:
    """Plain text, garbage, pickles, another authority, no certificate: a hundred of each."""
    other = load_peer_tls(TestAuthority(tmp_path / "x").files(1, authority=target.cluster.authority.file)).client
    no_certificate = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    no_certificate.check_hostname = False
    no_certificate.load_verify_locations(cafile=str(target.cluster.authority.file))
    garbage = [
        b"GET / HTTP/1.0\r\n\r\n",
        b"\x80\x04\x95" + bytes(9000),
        bytes(range(256)) * 400,
        b"\x16\x03\x01\xff\xff",
    ]

    async def once(data: bytes, context: ssl.SSLContext | None) -> None:
        with contextlib.suppress(OSError):
            reader, writer = await target.dial(context)
            writer.write(data)
            if data == garbage[-1]:
                writer.write_eof()
            await drained(reader)
            writer.close()

    for _ in range(10):
        await asyncio.gather(
            *(once(data, None) for data in garbage for _ in range(5)),
            *(once(b"x" * 1000, context) for context in (other, no_certificate) for _ in range(5)),
        )
    assert (await target.refused())["tls"] > 200
    assert set(await target.refused()) <= {"tls"}


@pytest.mark.parametrize("target", [{"handshake_seconds": 1.0}], ids=[""], indirect=True)
async def test_slow_unauthenticated_peers_and_a_port_scan(target: Target) -> None:
    """Single bytes, and a thousand connections that say nothing: each holds a slot until its deadline at most."""
    open_: list[asyncio.StreamWriter] = []
    for _ in range(1000):
        _, writer = await target.dial()
        open_.append(writer)
    assert (await target.node.call("status"))["strangers"] <= MAX_UNAUTHENTICATED_PEERS
    _, slow = await target.dial()
    for byte in b"\x16\x03\x01\x02":
        with contextlib.suppress(OSError):
            slow.write(bytes([byte]))
            await slow.drain()
        await asyncio.sleep(0.2)
    async with asyncio.timeout(15):
        while (await target.node.call("status"))["strangers"]:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    for writer in (*open_, slow):
        writer.transport.abort()


def frames() -> dict[str, bytes]:
    """What a member that went mad might send."""
    bomb = b"\x9b" + struct.pack(">Q", 2**40) + b"\x80" * (MAX_RAFT_MESSAGE - 100)
    nested = b"\x81" * (MAX_RAFT_MESSAGE - 100)
    head = encode_cbor([4, 9, 0, 0, 0, 2**40, 0, 4096])
    return {
        "4 GiB announced": struct.pack(">IB", 2**32 - 1, KIND_MESSAGE),
        "flat bomb": encode_frame(KIND_MESSAGE, struct.pack(">H", 65535) + bomb),
        "flat bomb, small head": encode_frame(KIND_MESSAGE, struct.pack(">H", 1000) + bomb),
        "nested bomb": encode_frame(KIND_MESSAGE, struct.pack(">H", 1000) + nested),
        "entries that are not there": encode_frame(KIND_MESSAGE, struct.pack(">H", len(head)) + head),
        "a command of 4 GiB": encode_frame(
            KIND_MESSAGE, struct.pack(">H", len(head)) + head + struct.pack(">QBI", 0, 0, 2**32 - 1)
        ),
        "no message": encode_frame(KIND_MESSAGE, b""),
        "zeros": bytes(100_000),
    }


async def impersonated(target: Target, incarnation: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A linked connection with the certificate of a node that was killed."""
    victim = next(node for node in target.cluster.nodes if not node.running)
    files = target.cluster.authority.files(victim.node_id)
    reader, writer = await target.dial(load_peer_tls(files).client)
    victim.incarnation += 1
    hello = Hello(CLUSTER, victim.node_id, victim.incarnation, incarnation)
    writer.write(encode_frame(KIND_HELLO, encode_hello(hello)))
    return reader, writer


async def test_a_member_that_sends_invalid_frames(target: Target) -> None:
    """With a good certificate and hello, then anything: the link is cut, the two others go on."""
    other = target.cluster.nodes[(target.node.node_id + 1) % 3]
    await other.kill()
    for number, (name, data) in enumerate(frames().items()):
        reader, writer = await impersonated(target, bytes([number]) * 16)
        writer.write(data)
        await drained(reader)
        writer.close()
        assert await target.refused() == {"frame": number + 1}, name
    await other.start()
    await target.load.confirm(100)


FAR = 2**62
OUT_OF_PLACE: list[messages.Message] = [
    messages.VoteReply(0, 0, False, True),
    messages.VoteRequest(0, FAR, False, True, FAR, FAR),
    messages.VoteRequest(FAR, FAR, True, True, FAR, FAR),  # a PreVote, of the end of time
    messages.AppendReply(0, True, FAR, FAR, FAR, FAR, FAR, False),
    messages.SnapshotReply(0, FAR, 1, 2**30, FAR, False),
    messages.SnapshotChunk(0, FAR, FAR, 2**30, 0, 2**29, FAR, FAR, b"x" * 500_000),
    messages.Append(0, FAR - 1, 0, FAR, FAR, FAR, ()),
    messages.TermQuery(FAR, FAR),
    messages.TimeoutNow(0),
    messages.Hello(FAR, CLUSTER, 1, FAR, bytes(16), True),
]


async def test_unexpected_messages_change_nothing(target: Target) -> None:
    """Well formed, from a member, and of terms, indexes and elections that never were (RF6): a thousand of each."""
    other = target.cluster.nodes[(target.node.node_id + 1) % 3]
    await other.kill()
    reader, writer = await impersonated(target, b"I" * 16)
    responses = asyncio.ensure_future(drained(reader))
    for message in OUT_OF_PLACE:
        frame = encode_frame(KIND_MESSAGE, messages.encode(message))
        for _ in range(1000 if len(frame) < 1000 else 50):
            writer.write(frame)
        await writer.drain()
    await target.load.confirm(100)
    assert await target.refused() == {}
    writer.close()
    await responses
    await other.start()
    await target.load.confirm(100)


async def test_a_wrong_cluster_a_wrong_id_and_a_wrong_version(target: Target) -> None:
    files = target.cluster.authority
    hellos: list[tuple[Any, bytes, str]] = [
        (files.files(1, "cluster-9"), encode_hello(Hello("cluster-9", 1, 1, bytes(16))), "cluster"),
        (files.files(9), encode_hello(Hello(CLUSTER, 9, 1, bytes(16))), "identity"),
        (files.files(target.node.node_id), encode_hello(Hello(CLUSTER, 1, 1, bytes(16))), "duplicate"),
    ]
    other = (target.node.node_id + 1) % 3
    hellos += [
        (files.files(other), encode_hello(Hello("cluster-9", other, 1, bytes(16))), "cluster"),
        (files.files(other), encode_hello(Hello(CLUSTER, (other + 1) % 3, 1, bytes(16))), "identity"),
        (files.files(other), encode_cbor([99]), "version"),
        (files.files(other), encode_hello(Hello(CLUSTER, other, 10**6, b"D" * 16)), "duplicate"),
    ]
    for tls, hello, refusal in hellos:
        before = (await target.refused()).get(refusal, 0)
        reader, writer = await target.dial(load_peer_tls(tls).client)
        writer.write(encode_frame(KIND_HELLO, hello))
        await drained(reader)
        writer.close()
        assert (await target.refused())[refusal] == before + 1
