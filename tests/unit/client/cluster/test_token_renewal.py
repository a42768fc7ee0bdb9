"""Logins with a provider's token, and their renewal in simulated time."""

from types import SimpleNamespace

import pytest

from flyq.client.cluster import login
from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.login import Login, LoginBackoff, open_connection, renew_token
from flyq.client.credentials.tokens import unavailable
from flyq.errors import AuthenticationFailed, BrokerBusy, ConnectionLost
from flyq.model.messages.authenticate import AuthenticateResponse
from flyq.net.client import ClientConnection

HERE = Address("127.0.0.1", 1)
END = 1000


class World:
    """A connection and a source of tokens. A token is the time of its expiry."""

    address = str(HERE)

    def __init__(self, monkeypatch):
        self.now, self.ends_at, self.is_aborted = 0.0, 100.0, False
        self.is_confidential = True
        self.token = lambda: self.now + 100
        self.busy_until = 0
        self.logins, self.discarded = [], []
        monkeypatch.setattr(login, "boot_time", lambda: self.now)
        monkeypatch.setattr(login, "asyncio", SimpleNamespace(sleep=self.sleep))

    async def sleep(self, seconds):
        self.now += seconds

    async def get(self, timeout):
        return str(self.token())

    def discard(self, token):
        self.discarded.append(token)

    async def call(self, api, request, response, timeout):
        if self.now > min(self.ends_at + 1, END):
            raise ConnectionLost
        self.logins.append(self.now)
        if self.now < self.busy_until:
            raise BrokerBusy
        self.ends_at = float(request.data.removeprefix(b"n,,\x01auth=Bearer ").removesuffix(b"\x01\x01"))
        if self.ends_at <= self.now:
            raise AuthenticationFailed("the token has expired")
        return AuthenticateResponse(session_ms=int((self.ends_at - self.now) * 1000))

    def abort(self):
        self.is_aborted = True


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)


async def test_an_unchanged_token_causes_few_logins(world):
    world.token = lambda: 100
    await renew_token(world, world, 100, 10)
    assert len(world.logins) < 8 and world.is_aborted and world.discarded == ["100"]


@pytest.mark.parametrize("cause", ["old token", "outage", "refused client", "unknown key"])
async def test_a_session_survives_if_renewal_works_just_before_its_end(world, cause):
    def token():
        if world.now >= 99 or cause == "unknown key":
            return world.now + 100
        if cause == "old token":
            return 100
        raise unavailable("down") if cause == "outage" else AuthenticationFailed()

    world.token, world.busy_until = token, 99 if cause == "unknown key" else 0
    await renew_token(world, world, 100, 10)
    assert world.now > END and not world.is_aborted and len(world.logins) < 25


async def test_a_token_is_not_sent_unencrypted(world, monkeypatch):
    async def open_(*_, token, **options):
        assert not token
        return world

    monkeypatch.setattr(ClientConnection, "open", open_)
    world.is_confidential = False
    with pytest.raises(AuthenticationFailed, match="needs TLS beyond loopback"):
        await open_connection(HERE, Login(token="a.b.c"), client_id="", ssl=None, timeout=10)
    assert world.is_aborted and not world.logins


async def test_changed_credentials_end_the_backoff():
    state = SimpleNamespace(password="old", attempts=0)

    async def password():
        return state.password

    async def connector(address):
        state.attempts += 1
        raise AuthenticationFailed

    connect = LoginBackoff(connector, lambda: 0.0, password)
    for state.password in ("old", "old", "new", "new"):
        with pytest.raises(AuthenticationFailed):
            await connect(HERE)
    assert state.attempts == 2
