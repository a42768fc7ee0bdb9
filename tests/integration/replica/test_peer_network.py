"""The peer port over loopback: brokers connect with and without TLS, and all other peers are rejected (R4, B5)."""

from __future__ import annotations

import asyncio
import datetime
import os
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from flyq.host.concurrency.tasks import task_failures
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy, BrokerUnreachable, ConfigError, FlyqError, OutcomeUnknown
from flyq.model.limits import MAX_PAYLOAD, MAX_PEER_UNSENT
from flyq.net.peer import tls as transport_tls
from flyq.net.peer.frame import KIND_HELLO, KIND_MESSAGE, KIND_PONG, encode_frame, frame_head
from flyq.net.peer.tls import Address
from flyq.net.peer.transport import Hello, Refusal, encode_hello
from flyq.replica.core.messages import PartitionPush, PeerFrame
from flyq.replica.peers.network import PEER, PEER_PROTOCOL, PeerNetwork
from flyq.replica.peers.wire import PeerKind, encode_message
from flyq.security.tls.certificates import create_authority, issue_node
from flyq.security.tls.identity import Identity
from flyq.security.tls.peer_tls import PeerTls, PeerTlsFiles, load_peer_tls
from tests.support.network.closed_port import CLOSED_PORT
from tests.support.raft.pki import TestAuthority
from tests.support.timeouts import LONG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TIMEOUT = 20.0
CLUSTER = "cluster-1"
MIB = 2**20
Served = tuple[bytes, Sequence[Buffer]]


class Broker:
    """Records its network's callbacks and echoes calls."""

    def __init__(self, network: PeerNetwork) -> None:
        self.network = network
        self.events: asyncio.Queue[tuple[str, int, object]] = asyncio.Queue()
        self.gate: asyncio.Event | None = None

    def peer_connected(self, peer: int) -> None:
        self.events.put_nowait(("connected", peer, None))

    def peer_lost(self, peer: int) -> None:
        self.events.put_nowait(("lost", peer, None))

    def peer_refused(self, peer: int) -> None:
        self.events.put_nowait(("refused", peer, None))

    def peer_frame(self, peer: int, frame: PeerFrame) -> None:
        self.events.put_nowait(("frame", peer, frame))

    async def peer_call(self, peer: int, method: int, body: bytes, payload: memoryview) -> Served:
        if self.gate is not None:
            await self.gate.wait()
        return body, [payload]

    async def next(self, *kinds: str) -> tuple[str, int, object]:
        """The next event of these kinds."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                event = await self.events.get()
                if event[0] in kinds:
                    return event


class Net:
    """Brokers of one test, on ports that they all know."""

    def __init__(self, authority: TestAuthority, secure: bool) -> None:
        self.authority, self.secure = authority, secure
        self.settings = PEER
        self.addresses: dict[int, Address] = {}
        self.brokers: list[Broker] = []
        self.writers: list[asyncio.StreamWriter] = []
        self.faults: list[dict[str, object]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: self.faults.append(context))

    async def broker(self, own_id: int, peers: Sequence[int], *, tls: PeerTls | None = None) -> Broker:
        known = {peer: self.addresses.get(peer, Address("127.0.0.1", CLOSED_PORT)) for peer in peers}
        if self.secure and tls is None:
            tls = self.authority.tls(own_id)
        network = PeerNetwork(own_id, CLUSTER, Address("127.0.0.1", 0), known, tls, settings=self.settings)
        broker = Broker(network)
        self.brokers.append(broker)
        await network.bind()
        self.addresses[own_id] = Address("127.0.0.1", network.port)
        for other in self.brokers:
            other.network.set_peer(own_id, self.addresses[own_id])
        await network.start(broker)
        return broker

    async def pair(self) -> tuple[Broker, Broker]:
        """Two that are linked."""
        one = await self.broker(1, [2])
        two = await self.broker(2, [1])
        await one.next("connected")
        await two.next("connected")
        return one, two

    async def dial(
        self, broker: Broker, *, tls: PeerTls | None = None, hello: bytes | None = None
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """A raw connection from an arbitrary peer."""
        if self.secure and tls is None:
            tls = self.authority.tls(2)
        context = tls.client if tls is not None else None
        reader, writer = await asyncio.open_connection("127.0.0.1", broker.network.port, ssl=context)
        self.writers.append(writer)
        if hello is not None:
            writer.write(hello)
        return reader, writer


@pytest.fixture(params=[True, False], ids=["tls", "plain"])
async def net(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Net]:
    net = Net(TestAuthority(tmp_path), request.param)
    yield net
    await end(net)


@pytest.fixture
async def secure(tmp_path: Path) -> AsyncIterator[Net]:
    net = Net(TestAuthority(tmp_path), True)
    yield net
    await end(net)


async def end(net: Net) -> None:
    for writer in net.writers:
        writer.transport.abort()
    await asyncio.gather(*(broker.network.stop() for broker in net.brokers))
    assert net.faults == []
    assert not task_failures()._times


def frame(sender: int, seq: int, data: Buffer = b"") -> PeerFrame:
    push = PartitionPush(1, 0, 1, 0, -1, -1, 0, 0, 0, 0, 0, data)
    return PeerFrame(sender, 1, seq, 0, (push,) if data else ())


def hello(
    node_id: int = 2, cluster_id: str = CLUSTER, incarnation: bytes = bytes(16), protocol: int = PEER_PROTOCOL
) -> bytes:
    return encode_frame(KIND_HELLO, encode_hello(Hello(cluster_id, node_id, 1, incarnation), protocol))


async def ended(reader: asyncio.StreamReader) -> None:
    try:
        async with asyncio.timeout(TIMEOUT):
            while await reader.read(65536):
                pass
    except OSError:
        pass


# -- brokers ----------------------------------------------------------------------------------------------


async def test_frames_of_every_size_arrive_in_order_both_ways(net: Net) -> None:
    one, two = await net.pair()
    sizes = [1, 100, 16_000, 70_000, MIB, 300_000, 5, 5 * MIB, MAX_PAYLOAD, 40_000, 32 * 1024]
    for sender, receiver in ((one, two), (two, one)):
        sent = [frame(sender.network.me, n + 1, os.urandom(size)) for n, size in enumerate(sizes)]
        for each in sent:
            await until(partial(sender.network.send_frame, receiver.network.me, each), seconds=TIMEOUT)
        assert [(await receiver.next("frame"))[2] for _ in sent] == sent


async def test_calls_of_every_size_at_once(net: Net) -> None:
    one, two = await net.pair()
    payloads = [os.urandom(size) for size in (0, 1, 5000, 100_000, 2 * MIB, 20 * MIB) for _ in range(3)][:16]

    async def call_peer(network: PeerNetwork, peer: int, number: int) -> None:
        payload = payloads[number]
        parts = [payload[:7], payload[7:]]
        while True:
            try:
                body, got = await network.call(peer, 1, b"%d" % number, parts, timeout=TIMEOUT)
                break
            except BrokerBusy:
                await asyncio.sleep(0.01)
        assert (body, got) == (b"%d" % number, payload)

    pairs = ((one.network, 2), (two.network, 1))
    await asyncio.gather(*(call_peer(network, peer, n) for network, peer in pairs for n in range(len(payloads))))


async def test_a_large_payload_lies_in_a_buffer_of_its_own_size(net: Net) -> None:
    one, two = await net.pair()
    assert one.network.send_frame(2, frame(1, 1, bytes(MIB)))
    got = (await two.next("frame"))[2]
    assert isinstance(got, PeerFrame)
    data = got.pushes[0].data
    assert isinstance(data, memoryview)
    assert isinstance(data.obj, bytearray)
    assert MIB < len(data.obj) < MIB + 200


async def test_a_lost_link_ends_calls_and_reconnects_at_once(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport_tls, "REFUSED_BACKOFF", LONG_SECONDS)
    one, two = await net.pair()
    for caller, peer in ((one, 2), (two, 1)):
        one.gate = two.gate = asyncio.Event()
        call = asyncio.create_task(caller.network.call(peer, 1, b"", timeout=TIMEOUT))
        await until(lambda: bool(one.network._tasks or two.network._tasks), seconds=TIMEOUT)
        two.network._transport.disconnect(1)
        with pytest.raises(OutcomeUnknown):
            await call
        one.gate.set()
        for broker in (one, two):
            await broker.next("lost")
            await broker.next("connected")
    assert (await one.network.call(2, 1, b"again", timeout=TIMEOUT))[0] == b"again"


async def test_both_sides_learn_that_a_host_refuses(net: Net) -> None:
    one, two = await net.pair()
    three = await net.broker(3, [1, 2])
    for broker in (one, two):
        broker.network.set_peer(3, net.addresses[3])
    del three
    await two.network.stop()
    assert (await one.next("refused"))[1] == 2  # the lower id, which does not dial
    await one.network.stop()
    three = net.brokers[-1]
    refused = {(await three.next("refused"))[1] for _ in range(4)}
    assert 1 in refused  # the higher id
    with pytest.raises(BrokerUnreachable):
        await three.network.call(1, 1, b"", timeout=TIMEOUT)


async def test_connection_probes_are_not_counted_as_refusals(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    """While a broker that dials is up but not linked, the other knocks at its port and disturbs nothing."""
    net.settings = replace(PEER, max_backoff=0.05)
    one = await net.broker(1, [2])
    two = await net.broker(2, [])  # knows no peers, so it dials and accepts none
    transport = two.network._tls_transport
    assert transport is not None
    attempts, admit = [], transport._admit
    monkeypatch.setattr(transport, "_admit", lambda link: (attempts.append(link), admit(link)))
    one.network.set_peer(2, Address("127.0.0.1", two.network.port))
    await until(lambda: len(attempts) >= 6 and not transport.unauthenticated, seconds=TIMEOUT)
    assert not two.network.refused
    assert two.events.empty()


async def test_a_slow_reader_is_bounded_and_reported(net: Net) -> None:
    one = await net.broker(1, [2])
    _, writer = await net.dial(one, hello=hello() + encode_frame(KIND_PONG))
    await one.next("connected")
    writer.transport.pause_reading()
    data = bytes(MIB)
    sent = 0
    while one.network.send_frame(2, frame(1, 1, data)):
        sent += 1
        if sent % 8 == 0:
            await asyncio.sleep(0)
        assert one.network.unsent(2) <= MAX_PEER_UNSENT
        assert sent < 200
    assert sent >= 60
    with pytest.raises(BrokerBusy):
        await one.network.call(2, 1, b"", [data], timeout=TIMEOUT)
    small = 0
    while one.network.send_frame(2, frame(1, 1, bytes(16_000))):  # acks and responses get through a while longer
        small += 1
        assert small < 1000
    assert small > 200
    assert one.network.unsent(2) <= MAX_PEER_UNSENT + PEER.control_reserve
    writer.transport.abort()
    await one.next("lost")
    assert one.network.unsent(2) == 0


async def test_queued_frames_arrive_when_a_slow_reader_resumes(net: Net) -> None:
    one, two = await net.pair()
    link = two.network._tls_transport._links[1]  # type: ignore[union-attr]
    assert link._transport is not None
    link._transport.pause_reading()
    sent = [frame(1, n, os.urandom(MIB)) for n in range(1, 30)]
    for each in sent:
        assert one.network.send_frame(2, each)
    await until(lambda: one.network.unsent(2) > 10 * MIB, seconds=TIMEOUT)
    link._transport.resume_reading()
    assert [(await two.next("frame"))[2] for _ in sent] == sent
    await until(lambda: one.network.unsent(2) == 0, seconds=TIMEOUT)


async def test_a_peer_that_dies_in_the_middle_of_a_frame(net: Net) -> None:
    one = await net.broker(1, [2])
    _, writer = await net.dial(one, hello=hello() + encode_frame(KIND_PONG))
    await one.next("connected")
    whole = b"".join(encode_message(PeerKind.CALL, 1, 1, b"", [bytes(5 * MIB)]))
    writer.write(frame_head(KIND_MESSAGE, len(whole)) + whole[: 3 * MIB])
    await writer.drain()
    writer.transport.abort()
    assert await one.next("connected", "lost", "frame") == ("lost", 2, None)
    assert not one.network.refused
    two = await net.broker(2, [1])
    await two.next("connected")
    assert (await two.network.call(1, 1, b"x", timeout=TIMEOUT))[0] == b"x"


async def test_a_silent_peer_is_lost_and_an_idle_one_is_not(net: Net) -> None:
    net.settings = replace(PEER, heartbeat_interval=0.05, dead_timeout=0.4)
    one, two = await net.pair()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(one.next("lost"), 0.8)
    transport = two.network._tls_transport
    assert transport is not None
    transport._links[1]._write = lambda data: None  # type: ignore[method-assign]
    assert (await one.next("lost"))[1] == 2


async def test_plain_text_is_for_loopback() -> None:
    network = PeerNetwork(1, CLUSTER, Address("192.0.2.1", 0), {}, None)
    with pytest.raises(ConfigError, match=r"the peer address 192\.0\.2\.1:0 is not loopback"):
        await network.bind()
    await network.stop()


# -- unknown peers ----------------------------------------------------------------------------------------


async def refused(net: Net, act: Callable[[Broker], Awaitable[None]], refusal: Refusal) -> None:
    """`act` is refused for that reason, and triggers no callback; then the real broker 2 is accepted."""
    one = await net.broker(1, [2])
    await act(one)
    await until(lambda: one.network.refused[refusal] > 0, seconds=TIMEOUT)
    assert set(one.network.refused) == {refusal}
    while not one.events.empty():
        assert one.events.get_nowait()[0] == "refused"
    await net.broker(2, [1])
    await one.next("connected")


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n\r\n", b"\x80\x04\x95garbage.", bytes(5000), b"\xff" * 70_000])
async def test_garbage_is_refused(net: Net, data: bytes) -> None:
    async def act(one: Broker) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", one.network.port)
        net.writers.append(writer)
        writer.write(data)
        await ended(reader)

    await refused(net, act, Refusal.TLS if net.secure else Refusal.HELLO)


@pytest.mark.parametrize(
    ("hello_bytes", "refusal"),
    [
        (hello(cluster_id="cluster-2"), Refusal.CLUSTER),
        (hello(3), Refusal.IDENTITY),
        (hello(protocol=1), Refusal.VERSION),  # Raft's port was meant
        (hello(protocol=PEER_PROTOCOL + 1), Refusal.VERSION),
        (encode_frame(KIND_HELLO, b"\xd8\x23\x60"), Refusal.HELLO),
        (encode_frame(KIND_MESSAGE, b"early"), Refusal.HELLO),
        (struct.pack(">IB", 2**32 - 1, KIND_HELLO), Refusal.HELLO),
    ],
)
async def test_a_wrong_hello_is_refused(net: Net, hello_bytes: bytes, refusal: Refusal) -> None:
    async def act(one: Broker) -> None:
        reader, _ = await net.dial(one, hello=hello_bytes)
        await ended(reader)

    await refused(net, act, refusal)


async def test_in_plain_text_a_hello_with_the_own_id_is_refused(tmp_path: Path) -> None:
    net = Net(TestAuthority(tmp_path), False)

    async def act(one: Broker) -> None:
        reader, _ = await net.dial(one, hello=hello(1))
        await ended(reader)

    await refused(net, act, Refusal.DUPLICATE)
    await end(net)


CALL = b"".join(encode_message(PeerKind.CALL, 1, 1, b""))


@pytest.mark.parametrize(
    "data",
    [
        struct.pack(">IB", 2**32 - 1, KIND_MESSAGE),
        frame_head(KIND_MESSAGE, PEER.max_frame),
        encode_frame(KIND_MESSAGE, b""),
        encode_frame(KIND_MESSAGE, b"\x07" + CALL[1:]),
        encode_frame(KIND_MESSAGE, struct.pack(">BIHI", 1, 0, 0, 2**32 - 1)),
        encode_frame(KIND_MESSAGE, b"".join(encode_message(PeerKind.FRAME, 0, 0, b"\x9f" * 1000))),
        encode_frame(KIND_MESSAGE, b"".join(encode_message(PeerKind.ERROR, 1, 1, b"\xd8\x23\x60"))),
        hello(),
    ],
)
async def test_a_member_that_violates_the_protocol_is_disconnected(net: Net, data: bytes) -> None:
    one = await net.broker(1, [2])
    reader, writer = await net.dial(one, hello=hello() + encode_frame(KIND_PONG))
    await one.next("connected")
    writer.write(data + encode_frame(KIND_MESSAGE, CALL))
    await ended(reader)
    await one.next("lost")
    assert one.network.refused == {Refusal.FRAME: 1}
    assert not one.network._tasks


async def test_a_second_broker_with_the_same_id_is_refused(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    one, _ = await net.pair()
    again = await net.broker(2, [1])
    await until(lambda: one.network.refused[Refusal.DUPLICATE] > 0, seconds=TIMEOUT)
    assert not again.network.connected(1)
    assert any("refused a peer connection" in record.getMessage() for record in caplog.records)
    assert any("must not share an id" in record.getMessage() for record in caplog.records)
    assert one.network.connected(2)


@pytest.mark.parametrize(
    ("node_id", "cluster_id", "refusal"),
    [(2, "cluster-2", Refusal.CLUSTER), (7, CLUSTER, Refusal.IDENTITY), (1, CLUSTER, Refusal.DUPLICATE)],
)
async def test_a_certificate_for_something_else_is_refused(
    secure: Net, node_id: int, cluster_id: str, refusal: Refusal
) -> None:
    async def act(one: Broker) -> None:
        reader, _ = await secure.dial(one, tls=secure.authority.tls(node_id, cluster_id), hello=hello())
        await ended(reader)

    await refused(secure, act, refusal)


async def test_another_authority_is_refused(secure: Net, tmp_path: Path) -> None:
    untrusted = TestAuthority(tmp_path / "other").tls(2, authority=secure.authority.file)

    async def act(one: Broker) -> None:
        reader, _ = await secure.dial(one, tls=untrusted, hello=hello())
        await ended(reader)

    await refused(secure, act, Refusal.TLS)


async def test_an_expired_certificate_is_refused(secure: Net, tmp_path: Path) -> None:
    """Both as the one who dials, and as the one who is dialed."""
    long_ago = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
    pair = issue_node(secure.authority.pair, Identity(CLUSTER, 2), long_ago)
    (tmp_path / "old.pem").write_bytes(pair.certificate)
    (tmp_path / "old.key").write_bytes(pair.key)
    files = PeerTlsFiles(str(secure.authority.file), str(tmp_path / "old.pem"), str(tmp_path / "old.key"))
    expired = load_peer_tls(files)

    async def act(one: Broker) -> None:
        reader, _ = await secure.dial(one, tls=expired, hello=hello())
        await ended(reader)

    await refused(secure, act, Refusal.TLS)
    old = await secure.broker(5, [6], tls=expired)
    six = await secure.broker(6, [5])
    await until(lambda: six.network.refused[Refusal.TLS] > 0, seconds=TIMEOUT)
    assert old.events.empty() or (await old.next("refused"))[0] == "refused"
    assert not six.network.connected(5)


@pytest.mark.interpreted
async def test_nothing_is_decrypted_before_the_certificate_is_validated(
    secure: Net, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R4: bytes of a good TLS connection with a foreign identity reach no parser."""
    from flyq.net.peer import frame as transport_frame

    def parsed(_: object) -> None:
        raise AssertionError("it was looked at")

    monkeypatch.setattr(transport_frame.FrameReader, "next", parsed)
    one = await secure.broker(1, [2])
    reader, _ = await secure.dial(one, tls=secure.authority.tls(7), hello=hello(7) * 100)
    await ended(reader)
    await until(lambda: one.network.refused[Refusal.IDENTITY] == 1, seconds=TIMEOUT)


def test_authorities_are_made_for_one_cluster() -> None:
    with pytest.raises(FlyqError):
        create_authority("no such id/", datetime.datetime.now(datetime.UTC))
