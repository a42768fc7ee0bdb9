"""Password logins over the native protocol and the dashboard: concurrent attempts and password changes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from flyq.broker.native.handshake import authenticate
from flyq.gateway.login import LoginPage
from flyq.model.errors import AuthenticationFailed, BrokerBusy
from flyq.model.messages.authenticate import SCRAM, AuthenticateRequest, AuthenticateResponse
from flyq.model.security import SecurityView, User
from flyq.protocol import apis
from flyq.protocol.request import Peer, Reply, Request
from flyq.security.authn.attempts import BURST
from flyq.security.authn.logins import Logins
from flyq.security.authn.scram import ScramClient, make_credential

HERE = "10.0.0.1:5000"
WEB_REQUEST = SimpleNamespace(transport=SimpleNamespace(get_extra_info={"peername": ("10.0.0.1", 5000)}.get))
NONCE = "a-nonce-that-is-long-enough"


class Rig:
    """A broker's logins, with one user."""

    def __init__(self) -> None:
        anna = User("anna", make_credential("pencil", b"salt" * 4, 4096), changed_index=7)
        self.view = SecurityView(True, b"c" * 32, {"anna": anna}, index=9)
        self.logins = Logins(lambda: self.view, lambda: 1_700_000_000_000, lambda: 100.0)

    async def send(self, peer: Peer, data: bytes, fingerprint: bytes = b"") -> bytes:
        message = AuthenticateRequest(SCRAM, data, fingerprint=fingerprint)
        reply: Reply = await authenticate(self.logins, Request(apis.AUTHENTICATE, 1, 1, message, memoryview(b""), peer))
        assert isinstance(reply.message, AuthenticateResponse)
        return reply.message.data

    async def begin(self, password: str) -> tuple[Peer, bytes]:
        """A client that has sent the first login message, and its second message."""
        peer, client = Peer(remote=HERE), ScramClient("anna", password, NONCE)
        return peer, client.final(await self.send(peer, client.first()))

    def new_password(self) -> None:
        changed = msgspec.structs.replace(
            self.view.users["anna"], scram=make_credential("brush", b"tlas" * 4, 4096), changed_index=10
        )
        self.view = msgspec.structs.replace(self.view, users={"anna": changed}, index=10)


async def test_a_login_begun_with_the_old_password_fails() -> None:
    """Its session counted as one by the new password: a thief stayed in for another hour."""
    rig = Rig()
    peer, final = await rig.begin("pencil")
    rig.new_password()
    with pytest.raises(AuthenticationFailed, match="password changed during login"):
        await rig.send(peer, final)
    assert peer.session is None


async def test_even_the_right_password_fails_with_another_fingerprint() -> None:
    rig = Rig()
    for password in "guess", "pencil":
        with pytest.raises(AuthenticationFailed, match="the password is wrong"):
            await rig.send(*await rig.begin(password), fingerprint=bytes(16))


async def test_concurrent_logins_do_not_bypass_the_failure_delay() -> None:
    rig = Rig()
    begun = [await rig.begin(f"guess {number}") for number in range(3 * BURST)]
    outcomes = []
    for peer, final in begun:
        with pytest.raises((AuthenticationFailed, BrokerBusy)) as caught:
            await rig.send(peer, final)
        outcomes.append(caught.type)
    assert outcomes == [AuthenticationFailed] * BURST + [BrokerBusy] * 2 * BURST


async def test_concurrent_web_logins_do_not_bypass_the_failure_delay(monkeypatch) -> None:
    monkeypatch.setattr("flyq.security.authn.attempts.PENALTY", 0.0)
    page = LoginPage(Rig().logins, "/")
    guesses = (page._cookie(WEB_REQUEST, "anna", f"guess {number}") for number in range(3 * BURST))
    outcomes = [type(outcome) for outcome in await asyncio.gather(*guesses, return_exceptions=True)]
    assert outcomes == [AuthenticationFailed] * BURST + [BrokerBusy] * 2 * BURST


async def test_web_login_accepts_the_right_password() -> None:
    rig = Rig()
    session = rig.logins.by_cookie(await LoginPage(rig.logins, "/")._cookie(WEB_REQUEST, "anna", "pencil"))
    assert session is not None
    assert session.principal == "User:anna"
