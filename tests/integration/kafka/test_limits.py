"""Quotas, expired sessions and shutdown delay or disconnect a client without changing what is stored."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from msgspec.structs import replace

import flyq
from flyq.kafka.errors import Code
from flyq.kafka.tables.groups import HeartbeatRequest
from flyq.kafka.tables.handshake import SaslAuthenticateRequest, SaslHandshakeRequest
from flyq.kafka.tables.metadata import MetadataRequest
from flyq.model.errors import DeliveryTimeout
from flyq.model.limits import KIB, MIB
from flyq.net.closing import State
from tests.support.brokers.delayed_writes import delay_writes
from tests.support.kafka.listener import kafka_broker, raw_client
from tests.support.kafka.requests import batch, fetch_request, produce_request, produced
from tests.support.waiting import soon

PASSWORD = "right-password"


class Rig:
    def __init__(self, broker, client) -> None:
        self.broker, self.client, self.registry = broker, client, broker.core.registry
        self.released = asyncio.Event()
        self.delayed = 0

    def delay_responses(self, monkeypatch) -> None:
        """Append writes as usual, but keep them in flight until `released`."""

        async def later(result):
            self.delayed += 1
            await self.released.wait()
            return await result if asyncio.isfuture(result) else result

        delay_writes(monkeypatch, later)

    def sweep(self, seconds: float = 0.0) -> None:
        self.registry.sweep(asyncio.get_running_loop().time() + seconds)

    def expire_sessions(self) -> None:
        for connection in self.registry.connections:
            if connection.peer.session is not None:
                connection.peer.session = replace(connection.peer.session, ends_ms=1)
        self.sweep()

    async def stored(self, count: int) -> list[bytes]:
        async with self.client.consumer("t", auto_offset_reset="earliest") as consumer, asyncio.timeout(30):
            return [(await consumer.getone()).value for _ in range(count)]


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        await client.admin.create_user("app", PASSWORD)
        yield Rig(broker, client)


async def log_in(raw, password: str = PASSWORD):
    await raw.call(SaslHandshakeRequest("PLAIN"))
    return await raw.call(SaslAuthenticateRequest(f"\0app\0{password}".encode()))


def write(value: bytes, acks: int = -1):
    return replace(produce_request(batch(value)), acks=acks)


@pytest.mark.slow
@pytest.mark.parametrize("acks", [0, -1])
async def test_writes_under_a_quota_are_complete_and_in_order(rig, monkeypatch, acks) -> None:
    monkeypatch.setattr("flyq.kafka.throttle.MAX_THROTTLE_SECONDS", 0.0)
    await rig.client.admin.alter_quota("User:app", {"bytes_in_per_second": MIB})
    values = [bytes(MIB + 100 * KIB), *(b"%-20000d" % number for number in range(10))]
    async with raw_client(rig.broker.kafka_address) as raw:
        await log_in(raw)
        for value in values:
            raw.send(write(value, acks))
        for offset in range(len(values) if acks else 0):
            assert produced(await raw.receive()) == (0, offset)
        assert await rig.stored(len(values)) == values
    assert rig.registry.wait_seconds_by_limit["bytes_in_per_second"] > 0


@pytest.mark.slow
async def test_a_byte_quota_mutes_only_the_connection_that_writes(rig) -> None:
    await rig.client.admin.alter_quota("User:app", {"bytes_in_per_second": KIB})
    async with raw_client(rig.broker.kafka_address) as raw, raw_client(rig.broker.kafka_address) as other:
        await log_in(raw)
        assert (await raw.call(write(bytes(MIB)))).throttle_time_ms > 600_000
        raw.send(write(bytes(MIB)))
        await log_in(other)
        assert (await other.call(MetadataRequest())).throttle_time_ms == 0
        assert rig.registry.budget.used == 0
        rig.expire_sessions()  # the reauthentication may be behind the unread write
        await rig.client.admin.alter_quota("User:app", {}, ["bytes_in_per_second"])
        assert produced(await raw.receive()) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["expiry", "new password", "stalled frame"])
async def test_writes_in_flight_get_their_responses_before_the_connection_closes(rig, monkeypatch, end) -> None:
    rig.delay_responses(monkeypatch)
    async with raw_client(rig.broker.kafka_address) as raw:
        await log_in(raw)
        raw.send(write(b"a"))
        raw.send(write(b"b"))
        await soon(lambda: rig.delayed == 2)
        if end == "expiry":
            rig.expire_sessions()
        elif end == "new password":
            await rig.client.admin.alter_user("app", "another-password")
            rig.sweep()
        else:
            used = rig.registry.budget.used
            raw.writer.write(b"\0")
            await soon(lambda: rig.registry.budget.used > used)
            rig.sweep(11)
        raw.send(write(bytes(MIB)))
        await soon(lambda: any(not connection._state.is_open for connection in rig.registry.connections))
        rig.released.set()
        assert [produced(await raw.receive()) for _ in range(2)] == [(0, 0), (0, 1)]
        assert await raw.is_closed() and rig.delayed == 2


@pytest.mark.slow
async def test_a_native_write_in_flight_is_not_repeated_after_expiry(rig, monkeypatch) -> None:
    rig.delay_responses(monkeypatch)
    login = {"user": "app", "password": PASSWORD}
    async with flyq.connect(rig.broker.address, **login) as client, client.producer(acks=1) as producer:
        sent = asyncio.ensure_future(producer.send_and_wait("t", b"a"))
        await soon(lambda: rig.delayed == 1)
        rig.expire_sessions()
        rig.released.set()
        assert (await sent).offset == 0 and rig.delayed == 1


@pytest.mark.slow
async def test_an_expired_session_can_reauthenticate_and_keeps_unacknowledged_writes(rig) -> None:
    async with raw_client(rig.broker.kafka_address) as raw:
        await log_in(raw)
        rig.expire_sessions()
        assert (await log_in(raw)).error_code == 0
        assert produced(await raw.call(write(b"a"))) == (0, 0)
        rig.expire_sessions()
        raw.send(write(b"b", 0))
        raw.send(write(b"c", 0))
        assert await raw.is_closed()
        assert await rig.stored(3) == [b"a", b"b", b"c"]


@pytest.mark.slow
async def test_a_stop_waits_for_an_http_write(rig, monkeypatch) -> None:
    rig.delay_responses(monkeypatch)
    url = f"http://{rig.broker.address}/v1/topics/t/records"
    async with aiohttp.ClientSession() as http:
        response = asyncio.ensure_future(http.post(url, json={"value": "a"}))
        await soon(lambda: rig.delayed == 1)
        closing = asyncio.ensure_future(rig.registry.close(60))
        await soon(lambda: rig.registry.is_closing and not rig.registry.connections)
        async with http.post(url, json={"value": "b"}) as refused:
            assert refused.status == 503 and not closing.done()
        rig.released.set()
        assert (await response).status == 200
        await closing


@pytest.mark.slow
async def test_an_instance_with_an_old_password_does_not_keep_out_the_right_one(rig, monkeypatch) -> None:
    monkeypatch.setattr("flyq.security.authn.attempts.INTERVAL", 600.0)
    monkeypatch.setattr("flyq.security.authn.attempts.PENALTY", 600.0)
    for _ in range(2):
        async with raw_client(rig.broker.kafka_address) as stale:
            assert (await log_in(stale, "old-password")).error_code == 58
    async with raw_client(rig.broker.kafka_address) as stale:
        attempt = asyncio.ensure_future(log_in(stale, "old-password"))
        await soon(lambda: any(c.peer.login_delay for c in rig.registry.connections))
        rig.sweep(11)
        async with raw_client(rig.broker.kafka_address) as raw:
            assert (await log_in(raw)).error_code == 0 and not attempt.done()
        await rig.broker.stop()
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
            await attempt


@pytest.mark.slow
async def test_flush_waits_until_a_throttled_write_without_acknowledgement_is_read(rig) -> None:
    await rig.client.admin.alter_quota("User:app", {"bytes_in_per_second": KIB})
    login = {"user": "app", "password": PASSWORD}
    async with flyq.connect(rig.broker.address, **login) as client, client.producer(acks=0) as producer:
        for value in (bytes(MIB), b"a"):
            await producer.send_and_wait("t", value)
        with pytest.raises(DeliveryTimeout):
            await producer.flush(100)
        await rig.client.admin.alter_quota("User:app", {}, ["bytes_in_per_second"])
        await producer.flush()
    assert await rig.stored(2) == [bytes(MIB), b"a"]


@pytest.mark.slow
@pytest.mark.parametrize("metadata_at", [None, 1])
async def test_a_stop_appends_the_unacknowledged_writes_that_a_quota_delayed(rig, monkeypatch, metadata_at) -> None:
    await rig.client.admin.alter_quota("User:app", {"bytes_in_per_second": KIB})
    rig.delay_responses(monkeypatch)
    rig.released.set()
    async with raw_client(rig.broker.kafka_address) as raw, raw_client(rig.broker.kafka_address) as throttled_client:
        await log_in(throttled_client)
        await throttled_client.call(write(bytes(MIB)))
        await log_in(raw)
        monkeypatch.setattr("flyq.kafka.throttle.MAX_THROTTLE_SECONDS", 600.0)
        for number in range(60):
            raw.send(MetadataRequest() if number == metadata_at else write(bytes(20 * KIB), 0))
        await soon(lambda: any(connection._waiting for connection in rig.registry.connections))
        await rig.registry.close(60)
    assert rig.delayed == 1 + 60 - (metadata_at is not None)


async def test_a_closing_connection_is_read_while_writes_arrive_and_the_password_is_valid(rig, monkeypatch) -> None:
    monkeypatch.setattr("flyq.model.limits.LINGER_TIMEOUT_MS", 600_000)
    async with raw_client(rig.broker.kafka_address) as raw:
        await log_in(raw)
        (connection,) = (one for one in rig.registry.connections if one.peer.session is not None)
        rig.expire_sessions()
        raw.send(write(b"a", 0))
        await soon(lambda: connection._state is State.LINGERING_DRAINING)
        connection._end_linger()
        raw.send(write(b"b", 0))
        assert await rig.stored(2) == [b"a", b"b"]
        await rig.client.admin.alter_user("app", "another-password")
        rig.sweep()
        assert connection._state is State.LINGERING


async def test_a_request_quota_does_not_keep_heartbeats_waiting_behind_other_requests(rig, monkeypatch) -> None:
    monkeypatch.setattr("flyq.kafka.throttle.MAX_REQUEST_THROTTLE_SECONDS", 0.05)
    monkeypatch.setattr("flyq.kafka.throttle.MAX_THROTTLE_SECONDS", 600.0)
    await rig.client.admin.alter_quota("User:app", {"requests_per_second": 1})
    async with raw_client(rig.broker.kafka_address) as raw, asyncio.timeout(20):
        await log_in(raw)
        for _ in range(100):
            await raw.call(HeartbeatRequest("g", 1, "m"))
        assert 0 < (await raw.call(MetadataRequest())).throttle_time_ms <= 1000
        await raw.call(HeartbeatRequest("g", 1, "m"))


async def test_a_read_quota_bounds_a_fetch_and_skips_the_next_until_it_is_removed(rig, monkeypatch) -> None:
    monkeypatch.setattr("flyq.kafka.throttle.MAX_FETCH_THROTTLE_SECONDS", 0.02)
    await rig.client.admin.alter_quota("User:app", {"bytes_out_per_second": KIB})
    fetch = replace(fetch_request(partition_max_bytes=MIB), session_epoch=0)
    async with raw_client(rig.broker.kafka_address) as raw, raw_client(rig.broker.kafka_address) as other:
        await log_in(raw)
        for _ in range(3):
            await raw.call(write(bytes(300 * KIB)))
        first = await raw.call(fetch, 12)
        assert len(first.responses[0].partitions[0].records) // (300 * KIB) == 1 and first.throttle_time_ms == 20
        incremental = replace(fetch, session_id=first.session_id, session_epoch=1)
        assert first.session_id and (await raw.call(incremental, 12)).error_code == Code.FETCH_SESSION_ID_NOT_FOUND
        await log_in(other)
        for client, version in ((raw, 12), (other, 4)):
            skipped = await client.call(fetch_request(), version)
            assert (skipped.error_code, list(skipped.responses), skipped.throttle_time_ms) == (0, [], 20)
        assert (await raw.call(write(b"a"))).throttle_time_ms == 0
        await rig.client.admin.alter_quota("User:app", {}, ["bytes_out_per_second"])
        assert (await raw.call(incremental, 12)).error_code == Code.FETCH_SESSION_ID_NOT_FOUND
        assert len((await raw.call(fetch, 12)).responses[0].partitions[0].records) > 900 * KIB


async def test_a_read_quota_starves_no_partition_of_a_client_with_a_fixed_order(rig) -> None:
    await rig.client.admin.create_topics({"quiet": {"num_partitions": 1}})
    await rig.client.admin.alter_quota("User:app", {"bytes_out_per_second": 100 * KIB})
    async with raw_client(rig.broker.kafka_address) as raw:
        await log_in(raw)
        for topic in ("t", "t", "t", "quiet"):
            await raw.call(produce_request(batch(bytes(60 * KIB)), topic))
        received = {"t": 0, "quiet": 0}
        for _ in range(2):
            topics = [
                fetch_request(name, fetch_offset=n, partition_max_bytes=MIB).topics[0] for name, n in received.items()
            ]
            for result in (await raw.call(replace(fetch_request(), topics=topics), 12)).responses:
                received[result.topic] += len(result.partitions[0].records) // (60 * KIB)
        assert received == {"t": 1, "quiet": 1}
