"""The connection-level APIs, which need no permission: version negotiation and authentication."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from flyq.broker.services.context import ClusterContext
from flyq.model.errors import AuthenticationFailed, UnsupportedVersion
from flyq.model.limits import MAX_METADATA, MAX_PAYLOAD
from flyq.model.messages.authenticate import (
    OAUTHBEARER,
    SCRAM,
    SCRAM_PLUS,
    AuthenticateRequest,
    AuthenticateResponse,
)
from flyq.model.messages.core import ApiVersionsRequest, ApiVersionsResponse
from flyq.model.releases import OLDEST_RELEASE, is_too_old
from flyq.model.security import ANONYMOUS
from flyq.protocol.apis import api_ranges
from flyq.protocol.request import Peer, Reply, Request
from flyq.security.authn import mechanisms
from flyq.security.authn.logins import Logins
from flyq.version import __version__

_SUPPORTED = (SCRAM_PLUS, SCRAM, OAUTHBEARER)


def api_versions(
    context: ClusterContext, logins: Logins | None
) -> Callable[[Request[ApiVersionsRequest]], Reply[ApiVersionsResponse]]:
    """Return the handler of api_versions. The part of its response that all clients share is computed once."""
    reply = Reply(
        ApiVersionsResponse(
            apis=api_ranges(),
            broker_version=__version__,
            cluster_id=context.cluster_id,
            broker_id=context.broker_id,
            max_metadata=MAX_METADATA,
            max_payload=MAX_PAYLOAD,
            principal=ANONYMOUS,
        )
    )

    def handle(request: Request[ApiVersionsRequest]) -> Reply[ApiVersionsResponse]:
        if is_too_old(version := request.message.client_version):
            raise UnsupportedVersion(
                f"this client is FlyQ {version}; the broker needs {OLDEST_RELEASE} or later; upgrade the client"
            )
        request.peer.client_id = request.message.client_id
        request.peer.library, request.peer.library_version = "flyq", request.message.client_version
        # With `forward`, the client asks this broker to forward its requests to the partitions' leaders.
        request.peer.forward = request.message.forward
        session = request.peer.session
        if logins is None or session is None:
            return reply
        return Reply(
            replace(
                reply.message,
                credential_expires_ms=logins.credential_expires_ms(session),
                token_created_ms=logins.token_created_ms(session),
                principal=session.principal,
            )
        )

    return handle


async def authenticate(logins: Logins, request: Request[AuthenticateRequest]) -> Reply[AuthenticateResponse]:
    """Carry one step of a login. Raises the errors of `Exchange.step`."""
    message, peer = request.message, request.peer
    exchange: mechanisms.Exchange = peer.login or _begin_login(logins, peer, message)
    peer.login = None
    context = mechanisms.Context(message.mechanism, message.max_delay_ms / 1000, message.fingerprint)
    step = await exchange.step(message.data, context)
    if step.session is None:
        peer.login = exchange
        return Reply(AuthenticateResponse(step.challenge))
    return Reply(AuthenticateResponse(step.challenge, step.session.principal, step.lifetime_ms))


def _begin_login(logins: Logins, peer: Peer, message: AuthenticateRequest) -> mechanisms.Exchange:
    uses_binding = message.data.startswith(b"p=")  # SASL's flag for a client that uses TLS channel binding
    if message.mechanism not in _SUPPORTED or uses_binding is not (message.mechanism == SCRAM_PLUS):
        raise AuthenticationFailed(
            f"mechanism {message.mechanism[:50]!r} is unsupported or does not match the channel binding flag; "
            f"offered: {', '.join(mechanisms.offered(_SUPPORTED, logins, peer))}"
        )
    return mechanisms.begin(message.mechanism, logins, peer)
