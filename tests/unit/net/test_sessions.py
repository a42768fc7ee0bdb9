"""Logins that wait, and the end of a session, on a native connection."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from flyq.broker.native.handshake import authenticate
from flyq.model.errors import AuthenticationFailed, BrokerBusy
from flyq.model.messages import core as m
from flyq.model.messages.authenticate import OAUTHBEARER, AuthenticateRequest
from flyq.net.registry import ConnectionRegistry
from flyq.net.server import ServerConnection
from flyq.protocol import apis
from flyq.protocol.codec import decode_error, encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame
from flyq.protocol.frame_parser import parse_frame_header
from flyq.protocol.request import Peer, Reply, Request
from flyq.security.authn.logins import RENEWAL_GRACE_MS
from tests.support.security.logins import TOKEN_MS, LoginRig, bearer_message
from tests.support.waiting import until

pytestmark = pytest.mark.interpreted


def frame(api: apis.Api, message: m.Message) -> bytes:
    return pack_frame(Kind.REQUEST, api.key, api.max_version, 7, encode_message(message))


def login(token: str) -> bytes:
    return frame(apis.AUTHENTICATE, AuthenticateRequest(OAUTHBEARER, bearer_message(token)))


WRITE = frame(apis.PRODUCE, m.ProduceRequest([]))
ACKS0_WRITE = frame(apis.PRODUCE, m.ProduceRequest([], acks=0))
FETCH = frame(apis.FETCH, m.FetchRequest([]))


class Port(LoginRig):
    """One connection without a socket. `started` has the principal of each request that is not a login."""

    def __init__(self) -> None:
        super().__init__()
        self.started: list[str] = []
        self.fetched: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self.registry = ConnectionRegistry(self._handle, session_policy=self.logins)
        self.connection = ServerConnection(self.registry, Peer(is_confidential=True))
        self.transport = Mock(**{"get_extra_info.return_value": None, "is_closing.return_value": False})
        self.connection.connection_made(self.transport)

    def _handle(self, request: Request) -> Any:
        if request.api is apis.AUTHENTICATE:
            return authenticate(self.logins, request)
        self.started.append(request.peer.principal)
        return self.fetched if request.api is apis.FETCH else Reply(m.ProduceResponse([]))

    def send(self, data: bytes) -> None:
        self.connection.feed(data)

    def received(self) -> list[Any]:
        """Return the API key of each response, or its error's class."""
        data, found = b"".join(call.args[0] for call in self.transport.write.call_args_list), []
        while data:
            header = parse_frame_header(data[:FRAME_SIZE], len(data), len(data))
            is_error = header.kind == Kind.ERROR
            found.append(type(decode_error(data[FRAME_SIZE : header.size])) if is_error else header.api_key)
            data = data[header.size :]
        return found

    async def responses(self, count: int) -> list[Any]:
        await until(lambda: len(self.received()) >= count)
        return self.received()

    async def log_in(self) -> None:
        self.send(login("eyJ.ann.ok"))
        assert await self.responses(1) == [apis.AUTHENTICATE.key]
        self.transport.write.reset_mock()

    def end_session(self, cause: str) -> None:
        if cause == "expiry":
            self.wall_ms += TOKEN_MS
        else:
            self.change(users={})


@pytest.fixture
async def port(monkeypatch: pytest.MonkeyPatch) -> Port:
    monkeypatch.setattr(ConnectionRegistry, "_begin_sweeping", lambda _: None)
    monkeypatch.setattr("flyq.security.authn.logins.MAX_KEY_WAIT_MS", 600_000)
    return Port()


async def test_requests_wait_for_the_login_before_them(port: Port) -> None:
    port.send(login("eyJ.ann.new-key") + WRITE + WRITE)
    await port.verifier.is_waiting.wait()
    port.registry.sweep(asyncio.get_running_loop().time() + 11)  # the login deadline does not cut the wait short
    assert port.started == []
    port.verifier.key_fetched.set()
    assert await port.responses(3) == [apis.AUTHENTICATE.key, apis.PRODUCE.key, apis.PRODUCE.key]
    assert port.started == ["User:ann"] * 2


async def test_acks0_writes_behind_a_login_survive_the_loss_of_the_connection(port: Port) -> None:
    port.send(login("eyJ.ann.new-key") + ACKS0_WRITE + WRITE + ACKS0_WRITE)
    await port.verifier.is_waiting.wait()
    port.connection.connection_lost(None)
    port.verifier.key_fetched.set()
    await until(lambda: not port.registry.budget.used)
    assert port.started == ["User:ann"] * 2


async def test_only_a_refusal_of_a_renewal_closes_the_connection(port: Port) -> None:
    await port.log_in()
    port.send(login("eyJ.ann.outage") + WRITE)
    assert await port.responses(2) == [BrokerBusy, apis.PRODUCE.key]
    assert port.connection._state.is_open
    port.send(login("eyJ.ann.expired"))
    assert (await port.responses(3))[2] is AuthenticationFailed
    assert not port.connection._state.is_open


@pytest.mark.parametrize("cause", ["expiry", "deletion"])
async def test_no_request_starts_after_the_session(port: Port, cause: str) -> None:
    await port.log_in()
    port.end_session(cause)
    port.send(WRITE)
    assert await port.responses(1) == [AuthenticationFailed]
    assert port.started == []


@pytest.mark.parametrize("cause", ["expiry", "deletion"])
async def test_a_waiting_fetch_gets_no_records_after_the_session(port: Port, cause: str) -> None:
    await port.log_in()
    port.send(FETCH)
    port.end_session(cause)
    port.fetched.set_result(Reply(m.FetchResponse([]), [b"records"]))
    await until(lambda: not port.registry.budget.used)
    assert port.received() == [AuthenticationFailed]


@pytest.mark.parametrize(("cause", "written"), [("expiry", 2), ("deletion", 0)])
async def test_acks0_writes_outlive_only_an_expiry(port: Port, cause: str, written: int) -> None:
    await port.log_in()
    port.end_session(cause)
    port.send(ACKS0_WRITE * 2)
    await until(lambda: not port.registry.budget.used)
    assert len(port.started) == written and not port.connection._state.is_open


async def test_a_late_renewal_keeps_the_connection(port: Port) -> None:
    await port.log_in()
    port.end_session("expiry")
    port.verifier.ends_ms += TOKEN_MS
    port.send(login("eyJ.ann.new-key") + WRITE)
    await port.verifier.is_waiting.wait()
    port.registry.sweep(asyncio.get_running_loop().time())
    port.verifier.key_fetched.set()
    assert await port.responses(2) == [apis.AUTHENTICATE.key, apis.PRODUCE.key]


async def test_a_backlog_does_not_keep_an_expired_token_alive(port: Port) -> None:
    await port.log_in()
    port.connection._throttle._last_throttled_at = float("inf")
    port.end_session("expiry")
    port.send(WRITE)
    port.wall_ms += RENEWAL_GRACE_MS
    port.send(WRITE)
    assert await port.responses(2) == [apis.PRODUCE.key, AuthenticationFailed]


@pytest.mark.parametrize(("kind", "error"), [("expired", AuthenticationFailed), ("outage", BrokerBusy)])
async def test_requests_behind_a_failed_login_do_not_run_anonymously(port: Port, kind: str, error: type) -> None:
    port.change(enabled=False)
    port.send(login(f"eyJ.ann.{kind}") + WRITE + ACKS0_WRITE)
    await until(lambda: not port.registry.budget.used)
    assert port.started == [] and port.received() == [error]
