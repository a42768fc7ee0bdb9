"""The connection-level APIs, which need no permission: version negotiation and SCRAM authentication."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from flyq.broker.services.context import ClusterContext
from flyq.model.errors import AuthenticationFailed
from flyq.model.limits import MAX_METADATA, MAX_PAYLOAD
from flyq.model.messages.authenticate import SCRAM, SCRAM_PLUS, AuthenticateRequest, AuthenticateResponse
from flyq.model.messages.core import ApiVersionsRequest, ApiVersionsResponse
from flyq.protocol.apis import api_ranges
from flyq.protocol.request import Peer, Reply, Request
from flyq.security.authn.logins import Logins
from flyq.security.authn.scram import ChannelBinding, ScramServer
from flyq.version import __version__


def api_versions(context: ClusterContext) -> Callable[[Request[ApiVersionsRequest]], Reply[ApiVersionsResponse]]:
    """Return the handler of api_versions, whose response is computed once."""
    reply = Reply(
        ApiVersionsResponse(
            apis=api_ranges(),
            broker_version=__version__,
            cluster_id=context.cluster_id,
            broker_id=context.broker_id,
            max_metadata=MAX_METADATA,
            max_payload=MAX_PAYLOAD,
        )
    )

    def handle(request: Request[ApiVersionsRequest]) -> Reply[ApiVersionsResponse]:
        request.peer.client_id = request.message.client_id  # for logs and metrics
        # With `forward`, the client asks this broker to forward its requests to the partitions' leaders.
        request.peer.forward = request.message.forward
        return reply

    return handle


class _Login(NamedTuple):
    mechanism: str
    server: ScramServer


def authenticate(logins: Logins, request: Request[AuthenticateRequest]) -> Reply[AuthenticateResponse]:
    """Handle one SCRAM step. It can run on the event loop, because the slow password hashing is done by the client.

    Raises `AuthenticationFailed`, `BrokerBusy`. A failure closes the connection.
    """
    message, peer = request.message, request.peer
    login: _Login | None = peer.login
    peer.login = None
    if login is None:
        return _begin_login(logins, peer, message)
    with logins.attempt(peer, login.server.user, lambda: login.server.fingerprint, message.max_delay_ms / 1000):
        if message.mechanism != login.mechanism:
            raise AuthenticationFailed(f"the mechanism changed from {login.mechanism} to {message.mechanism}")
        response = login.server.final(message.data, fingerprint=message.fingerprint)
        session = logins.by_password(peer.remote, login.server.user, login.server.matched_credential)
        if peer.session is not None and peer.session.principal != session.principal:
            raise AuthenticationFailed(f"already authenticated as {peer.session.principal}; open a new connection")
    peer.set_session(session)
    return Reply(AuthenticateResponse(response, session.principal, logins.session_ms))


def _begin_login(logins: Logins, peer: Peer, message: AuthenticateRequest) -> Reply[AuthenticateResponse]:
    binding = None if peer.binding is None else ChannelBinding(*peer.binding)
    uses_binding = message.data.startswith(b"p=")  # SCRAM's flag for a client that uses TLS channel binding
    if message.mechanism not in (SCRAM, SCRAM_PLUS) or uses_binding is not (message.mechanism == SCRAM_PLUS):
        offered = SCRAM if binding is None else f"{SCRAM_PLUS}, {SCRAM}"
        raise AuthenticationFailed(
            f"mechanism {message.mechanism[:50]!r} is unsupported or does not match the channel binding flag; "
            f"offered: {offered}"
        )
    server = logins.server(binding)
    response = server.first(message.data)
    logins.check_login_backoff(peer.remote, server.user)
    peer.login = _Login(message.mechanism, server)
    return Reply(AuthenticateResponse(response))
