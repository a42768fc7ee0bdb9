"""What OAuth adds to the life cycle: the provider's keys and outages, large tokens, and real clients."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, closing, suppress

import aiokafka
import confluent_kafka
import pytest
from aiokafka.abc import AbstractTokenProvider

import flyq
from flyq.broker.oauth import keys
from flyq.client.cluster.bootstrap import parse_bootstrap
from flyq.client.credentials.login import Login
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.security import Security
from flyq.model.errors import BrokerBusy
from flyq.security.tls.port_tls import client_tls
from tests.integration.credentials.credentials import AFTER_THE_END, OAuth, Token
from tests.integration.credentials.ports import PORTS, Http, Kafka, Native, Refused, accepting_ports, refusal
from tests.integration.credentials.secured_broker import HOUR, SecuredBroker, secured_broker
from tests.support.security.issuer import KEYS_PATH, Issuer, Response, SigningKey
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

MAX_TOKEN = 16 * 1024
OFTEN = {"FLYQ_OAUTH__SSO__REFRESH_MS": "100"}


@pytest.fixture
def issuer() -> Iterator[Issuer]:
    with Issuer(lifetime=HOUR) as running:
        yield running


@pytest.fixture
async def broker(request, tmp_path, issuer) -> AsyncIterator[SecuredBroker]:
    async with secured_broker(tmp_path, issuer, **getattr(request, "param", {})) as running:
        yield running


@pytest.fixture
async def user(broker: SecuredBroker) -> str:
    return await broker.new_user()


def with_settings(settings: dict[str, str]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("broker", [settings], indirect=True, ids=[""])


async def after_a_fetch(issuer: Issuer) -> None:
    """Wait until the broker has handled the response to a request for keys that began after this call."""
    requests = len(issuer.requests)
    await until(lambda: len(issuer.requests) >= requests + 4)  # each fetch may begin with discovery


async def once_available(credential: OAuth) -> None:
    async with asyncio.timeout(HANG_SECONDS):
        while True:
            with suppress(BrokerBusy):
                assert await refusal(Native, credential) is None
                return
            await asyncio.sleep(0.05)


async def assert_unavailable(credential: OAuth) -> None:
    """The client must be able to retry. A Kafka client would give up after any error code."""
    for port in (Native, Http):
        with pytest.raises(BrokerBusy):
            await refusal(port, credential)
    with pytest.raises(Refused) as caught:
        async with Kafka.open(credential):
            pass
    assert isinstance(caught.value.__cause__, EOFError | ConnectionError)


# -- keys -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("port", PORTS)
async def test_a_new_key_works_at_once(broker, issuer, user, port) -> None:
    old = await OAuth.issue(broker, user)
    assert await refusal(port, old) is None
    issuer.rotate()
    fetches, new = issuer.count(KEYS_PATH), await OAuth.issue(broker, user)
    assert await asyncio.gather(*(refusal(port, new) for _ in range(3))) == [None] * 3
    assert issuer.count(KEYS_PATH) == fetches + 1
    assert await refusal(port, old) is None


@with_settings(OFTEN)
async def test_a_withdrawn_key_stops_working(broker, issuer, user) -> None:
    old = await OAuth.issue(broker, user)
    assert await accepting_ports(old) == PORTS
    issuer.rotate(keep_old=False)
    await after_a_fetch(issuer)
    assert await accepting_ports(await OAuth.issue(broker, user)) == PORTS
    for port in PORTS:
        assert "key" in await refusal(port, old)


async def replace_key(broker: SecuredBroker, user: str) -> None:
    broker.issuer.rotate(keep_old=False)
    await once_available(await OAuth.issue(broker, user))


async def test_every_token_of_a_withdrawn_key_is_refused_without_a_fetch(broker, issuer, user, monkeypatch) -> None:
    monkeypatch.setattr(keys, "DEMAND_INTERVAL_SECONDS", HOUR)
    old = [await OAuth.issue(broker, user) for _ in PORTS]
    await replace_key(broker, user)
    fetches = issuer.count(KEYS_PATH)
    for port, credential in zip(PORTS, old, strict=True):
        assert "does not publish its key" in await refusal(port, credential)
    assert issuer.count(KEYS_PATH) == fetches


async def test_a_worker_replaces_a_token_whose_key_is_withdrawn(broker, issuer, user) -> None:
    issuer.clients[user] = "secret"
    login = {"user": user, "password": "secret", "token_url": issuer.token_url}
    async with flyq.connect(broker.address, ssl=broker.authority, **login) as client:
        await replace_key(broker, user)
        async with asyncio.timeout(HANG_SECONDS), client.worker(user, group_id="g") as worker:
            await broker.append(user, b"job")
            await (await anext(aiter(worker))).accept()
    assert len(issuer.issued) == 2


async def test_a_worker_outlasts_a_stale_key_set(broker, issuer, user, monkeypatch) -> None:
    monkeypatch.setattr(keys, "DEMAND_INTERVAL_SECONDS", 0)
    issuer.clients[user], current = "secret", issuer.routes[KEYS_PATH]
    old, _ = issuer.keys[0], issuer.rotate()
    login = {"user": user, "password": "secret", "token_url": issuer.token_url}
    async with flyq.connect(broker.address, ssl=broker.authority, **login) as client:
        stale = iter([Response(200, {"keys": [old.jwk()]})] * 4)
        issuer.routes[KEYS_PATH] = lambda request: next(stale, None) or current(request)
        assert await refusal(Native, OAuth(broker, user, issuer.mint(user, key=SigningKey())))  # causes a fetch
        async with asyncio.timeout(HANG_SECONDS), client.worker(user, group_id="g") as worker:
            await broker.append(user, b"job")
            await (await anext(aiter(worker))).accept()
    assert next(stale, None) is None


async def test_an_import_replaces_a_token_whose_key_is_withdrawn(broker, issuer, user) -> None:
    issuer.clients[user] = "secret"
    tokens = Login(user, "secret", token_url=issuer.token_url).tokens
    security = Security(client_tls(broker.authority), "OAUTHBEARER", tokens=tokens)
    with closing(Source(parse_bootstrap(broker.kafka_address), security, HANG_SECONDS)) as source:
        await source.connect()
        source.close()
        await replace_key(broker, user)
        await source.refresh()
    assert len(issuer.issued) == 2


@with_settings(OFTEN)
async def test_an_outage_ends_no_session_and_stops_no_login_whose_key_is_known(broker, issuer, user) -> None:
    async with AsyncExitStack() as stack:
        credential = await OAuth.issue(broker, user)
        connections = [await stack.enter_async_context(port.open(credential)) for port in PORTS]
        with issuer.outage():
            await after_a_fetch(issuer)
            for connection in connections:
                await connection.write(b"during the outage")
                await connection.log_in_again(await credential.renewed())
            assert await accepting_ports(await OAuth.issue(broker, user)) == PORTS
            issuer.rotate()
            new = await OAuth.issue(broker, user)
            await assert_unavailable(new)
        await once_available(new)
        for connection in connections:
            await connection.write(b"after the outage")


async def test_a_broker_starts_during_an_outage(tmp_path, issuer) -> None:
    issuer.is_down = True
    async with secured_broker(tmp_path, issuer, **OFTEN) as broker:
        user = await broker.new_user()
        assert not broker.has_oauth_keys()
        assert await accepting_ports(await Token.issue(broker, user)) == PORTS
        credential = await OAuth.issue(broker, user)
        await assert_unavailable(credential)
        issuer.is_down = False
        await once_available(credential)
        assert await accepting_ports(credential) == PORTS


# -- tokens ---------------------------------------------------------------------------------------------------


def token_of_length(issuer: Issuer, user: str, length: int) -> str:
    """Base64 never has some lengths, so the header is padded too."""
    estimate = (length - len(issuer.mint(user, roles="", headers={"x": ""}))) * 3 // 4
    tokens = (
        issuer.mint(user, roles="r" * size, headers={"x": "x" * extra})
        for size, extra in itertools.product(range(estimate - 4, estimate + 4), range(3))
    )
    return next(token for token in tokens if len(token) == length)


async def test_every_port_takes_a_token_of_16_kib(broker, issuer, user) -> None:
    assert await accepting_ports(OAuth(broker, user, token_of_length(issuer, user, MAX_TOKEN))) == PORTS
    too_long = OAuth(broker, user, token_of_length(issuer, user, MAX_TOKEN + 1))
    for port in (Kafka, Http):  # the native client refuses to send it
        assert "16" in await refusal(port, too_long)


async def test_bad_tokens_are_refused_with_the_reason_and_cause_no_lockout(broker, issuer, user) -> None:
    forged = SigningKey()
    forged.id = issuer.keys[0].id
    tokens = {
        "expired": issuer.mint(user, lifetime=-HOUR),
        "not valid before": issuer.mint(user, nbf=time.time() + HOUR),
        "no expiry": issuer.mint(user, exp=None),
        "audience": issuer.mint(user, aud="another service"),
        "issuer": issuer.mint(user, iss=f"{issuer.url}/"),
        "signature": issuer.mint(user, key=forged),
        "principals": issuer.mint(user, client_id=None),
        "nobody": issuer.mint("nobody"),
        "superuser": issuer.mint("admin"),
    }
    for (reason, token), port in itertools.product(tokens.items(), PORTS):
        assert reason in await refusal(port, OAuth(broker, user, token)), port
    assert await accepting_ports(await OAuth.issue(broker, user)) == PORTS
    audit_log = await broker.audit_log()
    assert issuer.url in audit_log
    assert not [reason for reason, token in tokens.items() if OAuth(broker, user, token).is_repeated_in(audit_log)]


# -- clients --------------------------------------------------------------------------------------------------


class Tokens(AbstractTokenProvider):
    """Mints tokens by the broker's clock. Each has its own `sub`, so that the audit log has a line for its login."""

    def __init__(self, broker: SecuredBroker, user: str) -> None:
        self._broker, self._user = broker, user
        broker.issuer.now = lambda: broker.clock.wall_ms() / 1000

    def mint(self) -> str:
        return self._broker.issuer.mint(self._user, sub=self._broker.new_name("subject"))

    async def token(self) -> str:
        return self.mint()


async def has_reauthenticated(broker: SecuredBroker, user: str) -> bool:
    """Return whether one connection has logged in with two tokens."""
    events = map(json.loads, (await broker.audit_log()).splitlines())
    logins = [one for one in events if (one["event"], one.get("who"), one.get("outcome")) == ("login", user, None)]
    return any(count > 1 for count in Counter(one["remote"] for one in logins if "times" not in one).values())


@with_settings({"FLYQ_LISTEN__SESSION_MS": "1000"})
async def test_confluent_kafka_reauthenticates_with_a_new_token(broker, user) -> None:
    broker.clock.stop()
    tokens, errors, sent = Tokens(broker, user), [], 0
    producer = confluent_kafka.Producer(
        {
            "bootstrap.servers": broker.kafka_address,
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": broker.authority,
            "sasl.mechanism": "OAUTHBEARER",
            "oauth_cb": lambda _: (tokens.mint(), time.time() + 1),  # so that it asks for another one soon
            "enable.idempotence": True,
            "on_delivery": lambda error, _: errors.append(error),
        }
    )
    try:
        async with asyncio.timeout(HANG_SECONDS):
            is_last = False
            while not is_last:
                is_last = await has_reauthenticated(broker, user)
                producer.produce(user, b"value")
                sent += 1
                await asyncio.to_thread(producer.flush, HANG_SECONDS)
                await asyncio.to_thread(producer.poll, 0.1)
    finally:
        await asyncio.to_thread(producer.close)
    assert errors == [None] * sent
    assert await broker.count_records(user) == sent


async def test_aiokafka_logs_in_again_after_each_expiry(broker, user) -> None:
    """It never reauthenticates, but reconnects when the broker closes its connection."""
    async with aiokafka.AIOKafkaProducer(
        bootstrap_servers=broker.kafka_address,
        security_protocol="SASL_SSL",
        ssl_context=client_tls(broker.authority),
        sasl_mechanism="OAUTHBEARER",
        sasl_oauth_token_provider=Tokens(broker, user),
        enable_idempotence=True,
    ) as producer:
        for offset in range(3):
            assert (await producer.send_and_wait(user, b"value")).offset == offset
            broker.clock.shift += AFTER_THE_END


@with_settings({"FLYQ_LISTEN__SESSION_MS": "1000"})
async def test_flyq_reauthenticates_with_a_new_token(broker, user) -> None:
    broker.clock.stop()
    sent = 0
    async with (
        flyq.connect(broker.address, ssl=broker.authority, token=Tokens(broker, user).mint) as client,
        client.producer() as producer,
        asyncio.timeout(HANG_SECONDS),
    ):
        is_last = False
        while not is_last:
            is_last = await has_reauthenticated(broker, user)
            assert (await producer.send_and_wait(user, b"value")).offset == sent
            sent += 1
            await asyncio.sleep(0.1)
