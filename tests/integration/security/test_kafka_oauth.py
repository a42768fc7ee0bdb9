"""SASL OAUTHBEARER and the end of its sessions on the Kafka port."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import flyq
from flyq.app.broker import Broker
from flyq.app.config import load_config
from flyq.kafka.tables.handshake import SaslAuthenticateRequest, SaslHandshakeRequest
from flyq.security.authn.oauth import MAX_TOKEN_LENGTH
from tests.support.kafka.listener import RawClient, raw_client, sized
from tests.support.kafka.requests import batch, fetch_request, produce_request, produced
from tests.support.security.logins import NOW_MS, TOKEN_MS, FakeVerifier, bearer_message
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    settings = {"BROKER__DATA_DIR": str(tmp_path), "LISTEN__PORT": "0", "KAFKA__ENABLED": "true", "KAFKA__PORT": "0"}
    config, _ = load_config(None, {f"FLYQ_{key}": value for key, value in settings.items()}, {})
    async with Broker(config) as broker:
        async with flyq.connect(broker.address) as client:
            await client.admin.create_user("ann")
            await client.admin.create_topics({"t": {"num_partitions": 1}})
        broker.core.logins._oauth, broker.core.logins.wall_ms = FakeVerifier(NOW_MS + TOKEN_MS), lambda: NOW_MS
        yield broker


async def log_in(raw: RawClient, token: str) -> Any:
    assert (await raw.call(SaslHandshakeRequest("OAUTHBEARER"))).error_code == 0
    return await raw.call(SaslAuthenticateRequest(bearer_message(token)))


async def test_the_responses_to_logins(broker: Broker) -> None:
    address = broker.kafka_address
    async with raw_client(address) as raw:
        response = await log_in(raw, "eyJ.ann.".ljust(MAX_TOKEN_LENGTH, "x"))
        assert (response.error_code, response.auth_bytes, response.session_lifetime_ms) == (0, b"", TOKEN_MS)
        response = await log_in(raw, "eyJ.ann.expired")
        assert response.error_code == 58 and "the token expired" in response.error_message and await raw.is_closed()
    async with raw_client(address) as raw:
        await raw.call(SaslHandshakeRequest("OAUTHBEARER"), 0)
        raw.writer.write(sized(bearer_message("eyJ.ann.ok")))
        assert await raw.frame() == b""
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):  # an error code would be fatal
            await log_in(raw, "eyJ.ann.outage")
    broker.core.logins._oauth = None
    async with raw_client(address) as raw:
        response = await raw.call(SaslHandshakeRequest("OAUTHBEARER"))
        assert (response.error_code, response.mechanisms) == (33, ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"])


async def test_an_expired_session_can_only_be_renewed(broker: Broker) -> None:
    address, logins = broker.kafka_address, broker.core.logins
    async with raw_client(address) as renewing, raw_client(address) as writing, raw_client(address) as waiting:
        for raw in (renewing, writing, waiting):
            await log_in(raw, "eyJ.ann.ok")
        waiting.send(replace(fetch_request(max_wait_ms=60_000), min_bytes=1), 12)
        await until(lambda: any(connection._in_flight for connection in broker.core.registry.connections))
        logins._oauth, logins.wall_ms = FakeVerifier(NOW_MS + 2 * TOKEN_MS), lambda: NOW_MS + TOKEN_MS
        writing.send(produce_request(batch(b"refused")))
        assert await writing.is_closed()
        broker.core.registry.sweep(asyncio.get_running_loop().time())
        assert (await log_in(renewing, "eyJ.ann.ok")).session_lifetime_ms == TOKEN_MS
        assert produced(await renewing.call(produce_request(batch(b"a")))) == (0, 0)
        assert await waiting.is_closed()
