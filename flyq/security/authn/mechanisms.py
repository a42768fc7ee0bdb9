"""The table of SASL mechanisms. Each makes an `Exchange`; the ports only carry its bytes and translate its errors."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

from flyq.model.errors import AuthenticationFailed
from flyq.model.messages.authenticate import MAX_LOGIN_MESSAGE, OAUTHBEARER, SCRAM, SCRAM_PLUS
from flyq.model.request import Peer
from flyq.model.security import ScramHash, Session
from flyq.security.authn.logins import Logins
from flyq.security.authn.oauthbearer import parse_client_response
from flyq.security.authn.scram import MAX_MESSAGE, ChannelBinding, ScramServer
from flyq.security.authn.tokens import is_token

SCRAM_SHA_512 = ScramHash.SHA_512.mechanism
PLAIN = "PLAIN"


class Context(NamedTuple):
    """What a port knows about a client's message besides its bytes.

    Attributes:
        mechanism: The mechanism that the message names, if the protocol repeats it in each message.
        max_delay: The seconds for which the client waits for a delayed failure.
        fingerprint: Identifies the password; see `ScramServer.final`.
        allow_doubled_nonce: See `ScramServer.final`.
    """

    mechanism: str | None = None
    max_delay: float = math.inf
    fingerprint: bytes = b""
    allow_doubled_nonce: bool = False


class Step(NamedTuple):
    """The response to a client's message. The last one of a login has the session, and the lifetime to report."""

    challenge: bytes = b""
    session: Session | None = None
    lifetime_ms: int = 0


class Exchange(ABC):
    """One login on the connection of `peer`. It is over once `step` has returned a session or raised."""

    max_message = MAX_MESSAGE

    def __init__(self, mechanism: str, logins: Logins, peer: Peer) -> None:
        self._mechanism = mechanism
        self._logins = logins
        self._peer = peer

    async def step(self, data: bytes, context: Context) -> Step:
        """Handle the client's next message. If it completes the login, the peer gets the session.

        Raises:
            AuthenticationFailed: The login is refused. The port must delay its response by `peer.login_delay`.
            FlyqError: A retriable error, such as `BrokerBusy` during a lockout.
        """
        if len(data) > self.max_message:
            raise AuthenticationFailed(f"a SASL message can have at most {self.max_message} bytes")
        return await self._respond(data, context)

    @abstractmethod
    async def _respond(self, data: bytes, context: Context) -> Step:
        """Return a challenge, or the result of `_complete`."""

    def _complete(self, session: Session, challenge: bytes = b"") -> Step:
        peer = self._peer
        if peer.session is not None and peer.principal != session.principal:
            raise AuthenticationFailed(f"already authenticated as {peer.principal}; open a new connection")
        peer.set_session(session)
        return Step(challenge, session, self._logins.lifetime_ms(session))


class _Scram(Exchange):
    """RFC 5802. It can run on the event loop, because the client does the slow password hashing."""

    def __init__(self, algorithm: ScramHash, mechanism: str, logins: Logins, peer: Peer) -> None:
        super().__init__(mechanism, logins, peer)
        self._algorithm = algorithm
        self._server: ScramServer | None = None

    async def _respond(self, data: bytes, context: Context) -> Step:
        logins, peer, server = self._logins, self._peer, self._server
        if server is None:
            binding = None if peer.binding is None else ChannelBinding(*peer.binding)
            server = self._server = logins.server(binding, self._algorithm)
            challenge = server.first(data)
            logins.check_login_backoff(peer.remote, server.user)
            return Step(challenge)
        with logins.attempt(peer, server.user, lambda: server.fingerprint, context.max_delay):
            if context.mechanism not in (None, self._mechanism):
                raise AuthenticationFailed(f"the mechanism changed from {self._mechanism} to {context.mechanism}")
            proof = server.final(data, allow_doubled_nonce=context.allow_doubled_nonce, fingerprint=context.fingerprint)
            return self._complete(logins.by_password(peer.remote, server.user, server.matched_credential), proof)


class _Plain(Exchange):
    """RFC 4616. The password may be an API token."""

    async def _respond(self, data: bytes, context: Context) -> Step:
        try:
            acting_as, user, password = data.decode().split("\0")
        except ValueError:
            raise AuthenticationFailed("invalid SASL PLAIN message") from None
        if acting_as not in ("", user):
            raise AuthenticationFailed("the authorization id must be empty or equal to the user name")
        if is_token(password):
            return self._complete(self._logins.by_token(self._peer.remote, password))
        return self._complete(await self._logins.by_plain_password(self._peer, user, password))


class _OAuthBearer(Exchange):
    """RFC 7628. A refusal is an error with the reason, not the RFC's challenge, which some clients take for success."""

    max_message = MAX_LOGIN_MESSAGE

    async def _respond(self, data: bytes, context: Context) -> Step:
        token, acting_as = parse_client_response(data)
        return self._complete(await self._logins.by_bearer(self._peer, token, acting_as))


class Mechanism(NamedTuple):
    """How to make a mechanism's exchange from its name, and whether a connection can use it."""

    exchange: Callable[[str, Logins, Peer], Exchange]
    is_offered: Callable[[Logins, Peer], bool] = lambda logins, peer: True


MECHANISMS: Mapping[str, Mechanism] = MappingProxyType(
    {
        SCRAM_PLUS: Mechanism(partial(_Scram, ScramHash.SHA_256), lambda _, peer: peer.binding is not None),
        SCRAM: Mechanism(partial(_Scram, ScramHash.SHA_256)),
        SCRAM_SHA_512: Mechanism(partial(_Scram, ScramHash.SHA_512)),
        # These two send the secret itself.
        PLAIN: Mechanism(_Plain, lambda _, peer: peer.is_confidential),
        OAUTHBEARER: Mechanism(_OAuthBearer, lambda logins, peer: logins.accepts_oauth and peer.is_confidential),
    }
)


def offered(supported: Iterable[str], logins: Logins, peer: Peer) -> list[str]:
    """Return those of a port's mechanisms that this connection can use."""
    return [name for name in supported if MECHANISMS[name].is_offered(logins, peer)]


def begin(mechanism: str, logins: Logins, peer: Peer) -> Exchange:
    """Begin a login with one of `MECHANISMS`."""
    return MECHANISMS[mechanism].exchange(mechanism, logins, peer)
