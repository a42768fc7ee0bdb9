"""Carries the SASL exchanges of `flyq.security.authn.mechanisms`. Every failure closes the connection.

Kafka clients treat any error response as fatal. A login that may succeed later, as after a lockout or once an OAuth
provider is reachable, therefore gets no response: the connection closes, and the client reconnects.
"""

from __future__ import annotations

import asyncio

from flyq.host.filesystem import Buffer
from flyq.kafka.api import api
from flyq.kafka.errors import Code
from flyq.kafka.replies import Body
from flyq.kafka.session import Call, Session
from flyq.kafka.tables import handshake as t
from flyq.model.messages.authenticate import OAUTHBEARER, SCRAM
from flyq.security.authn import mechanisms

_SUPPORTED = (SCRAM, mechanisms.SCRAM_SHA_512, mechanisms.PLAIN, OAUTHBEARER)
_CONTEXT = mechanisms.Context(allow_doubled_nonce=True)


def handshake(call: Call, request: t.SaslHandshakeRequest) -> t.SaslHandshakeResponse:
    session, logins = call.session, call.broker.logins
    offered = mechanisms.offered(_SUPPORTED, logins, call.peer)
    if session.mechanism or request.mechanism not in offered:
        session.closing = True
        code = Code.ILLEGAL_SASL_STATE if session.mechanism else Code.UNSUPPORTED_SASL_MECHANISM
        return t.SaslHandshakeResponse(code, offered)
    session.mechanism, session.headerless_tokens = request.mechanism, call.version == 0
    call.peer.login = mechanisms.begin(request.mechanism, logins, call.peer)
    return t.SaslHandshakeResponse(Code.NONE, offered)


async def authenticate(call: Call, request: t.SaslAuthenticateRequest) -> t.SaslAuthenticateResponse:
    session = call.session
    if not session.mechanism:
        session.closing = True
        return t.SaslAuthenticateResponse(Code.ILLEGAL_SASL_STATE, "send SaslHandshake first")
    step = await _step(session, request.auth_bytes)
    return t.SaslAuthenticateResponse(0, None, step.challenge, step.lifetime_ms)


async def headerless_token(session: Session, token: Buffer) -> Body:
    """Handle a SASL token without a request header, as clients send it after SaslHandshake v0."""
    return [(await _step(session, token)).challenge]


async def _step(session: Session, token: Buffer) -> mechanisms.Step:
    exchange: mechanisms.Exchange = session.peer.login
    try:
        step = await exchange.step(bytes(token), _CONTEXT)
    except Exception:
        session.closing = True
        await asyncio.sleep(session.peer.login_delay)
        raise
    if step.session is not None:
        session.mechanism, session.headerless_tokens, session.peer.login = "", False, None
    return step


APIS = (
    api(17, "SaslHandshake", (0, 1), None, t.SaslHandshakeRequest, t.SaslHandshakeResponse, handshake, throttled=False),
    api(
        36, "SaslAuthenticate", (0, 2), 2, t.SaslAuthenticateRequest, t.SaslAuthenticateResponse, authenticate,
        throttled=False,
    ),
)  # fmt: skip
