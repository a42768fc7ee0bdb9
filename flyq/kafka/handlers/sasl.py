"""SASL authentication with SCRAM-SHA-256, SCRAM-SHA-512 and PLAIN. Every failure closes the connection.

Kafka clients treat any error response as fatal. A login attempt made during the backoff that follows failed logins
therefore gets no response: the connection closes, and the client reconnects.
"""

from __future__ import annotations

import asyncio

from flyq.host.filesystem import Buffer
from flyq.kafka.api import api
from flyq.kafka.errors import Code
from flyq.kafka.replies import Body
from flyq.kafka.session import Call, Session
from flyq.kafka.tables import handshake as t
from flyq.model import security
from flyq.model.errors import AuthenticationFailed
from flyq.security.authn.tokens import is_token

PLAIN = "PLAIN"
_SCRAM = {algorithm.mechanism: algorithm for algorithm in security.ScramHash}
_MAX_TOKEN = 4096


def handshake(call: Call, request: t.SaslHandshakeRequest) -> t.SaslHandshakeResponse:
    session = call.session
    # PLAIN sends the password itself, so it is offered only on a confidential connection: TLS or loopback.
    offered = [*_SCRAM, PLAIN] if session.confidential else [*_SCRAM]
    if session.mechanism or request.mechanism not in offered:
        session.closing = True
        code = Code.ILLEGAL_SASL_STATE if session.mechanism else Code.UNSUPPORTED_SASL_MECHANISM
        return t.SaslHandshakeResponse(code, offered)
    session.mechanism, session.headerless_tokens = request.mechanism, call.version == 0
    return t.SaslHandshakeResponse(Code.NONE, offered)


async def authenticate(call: Call, request: t.SaslAuthenticateRequest) -> t.SaslAuthenticateResponse:
    session = call.session
    if not session.mechanism:
        session.closing = True
        return t.SaslAuthenticateResponse(Code.ILLEGAL_SASL_STATE, "send SaslHandshake first")
    challenge = await _step(session, request.auth_bytes)
    # `mechanism` is cleared when the login completes. Only that last response has a session lifetime.
    return t.SaslAuthenticateResponse(0, None, challenge, 0 if session.mechanism else call.broker.logins.session_ms)


async def headerless_token(session: Session, token: Buffer) -> Body:
    """Handle a SASL token without a request header, as clients send it after SaslHandshake v0."""
    return [await _step(session, token)]


async def _step(session: Session, token: Buffer) -> bytes:
    try:
        if len(token) > _MAX_TOKEN:
            raise AuthenticationFailed(f"a SASL message can have at most {_MAX_TOKEN} bytes")
        if session.mechanism in _SCRAM:
            return _scram(session, bytes(token))
        _complete_login(session, await _plain(session, bytes(token)))
        return b""
    except Exception:
        session.closing = True
        await asyncio.sleep(session.peer.login_delay)
        raise


def _scram(session: Session, token: bytes) -> bytes:
    logins, remote, server = session.broker.logins, session.peer.remote, session.scram
    if server is None:
        server = session.scram = logins.server(None, _SCRAM[session.mechanism])
        challenge = server.first(token)
        logins.check_login_backoff(remote, server.user)
        return challenge
    with logins.attempt(session.peer, server.user, lambda: server.fingerprint):
        # librdkafka before 2.6.1 repeats the client's part of the nonce.
        proof = server.final(token, allow_doubled_nonce=True)
        _complete_login(session, logins.by_password(remote, server.user, server.matched_credential))
    return proof


async def _plain(session: Session, token: bytes) -> security.Session:
    logins, remote = session.broker.logins, session.peer.remote
    try:
        acting_as, user, password = token.decode().split("\0")
    except ValueError:
        raise AuthenticationFailed("invalid SASL PLAIN message") from None
    if acting_as not in ("", user):
        raise AuthenticationFailed("the authorization id must be empty or equal to the user name")
    if is_token(password):
        return logins.by_token(remote, password)
    return await logins.by_plain_password(session.peer, user, password)


def _complete_login(session: Session, login: security.Session) -> None:
    peer = session.peer
    if peer.session is not None and peer.principal != login.principal:
        raise AuthenticationFailed(f"already authenticated as {peer.principal}; open a new connection")
    peer.set_session(login)
    session.mechanism, session.headerless_tokens, session.scram = "", False, None


APIS = (
    api(17, "SaslHandshake", (0, 1), None, t.SaslHandshakeRequest, t.SaslHandshakeResponse, handshake, throttled=False),
    api(
        36, "SaslAuthenticate", (0, 2), 2, t.SaslAuthenticateRequest, t.SaslAuthenticateResponse, authenticate,
        throttled=False,
    ),
)  # fmt: skip
