"""The values that protocol adapters exchange with the broker's services.

Give type arguments only in annotations: calling `Reply[X](...)` is much slower than calling `Reply(...)`.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeAlias, TypeVar

import msgspec

from flyq.model.messages.core import Message
from flyq.model.security import ANONYMOUS, Operation, Session

if TYPE_CHECKING:  # type variables have defaults only from Python 3.13
    import typing_extensions

    Q_co = typing_extensions.TypeVar("Q_co", bound=Message, covariant=True, default=Message)
    R_co = typing_extensions.TypeVar("R_co", bound=Message, covariant=True, default=Message)
else:
    Q_co, R_co = TypeVar("Q_co", covariant=True), TypeVar("R_co", covariant=True)


class Peer(msgspec.Struct):
    """The client behind a connection or an HTTP request.

    Attributes:
        remote: The client's address.
        host: With `port`, the address that the client dialed. Metadata responses give it as this broker's address,
            unless an advertised address is configured.
        principal: The client's identity. It is set by the listener and preserved when a request is forwarded.
        forward: Whether requests for partitions that other brokers lead are forwarded. False if the client is itself
            a broker.
        scopes: The operations that the client's token is limited to; empty means no limit.
        session: How the client authenticated.
        binding: Type and data of the TLS channel binding.
        login: State of an authentication exchange in progress, owned by its handler.
        seen_index: The Raft index that this broker had applied when it accepted the connection, or last responded to
            a transaction request on it. It is used to detect delayed duplicates of transaction requests (T1).
        transactional_id: The transactional id of the last transaction request.
        announced_index: The first Raft index after this connection's last announcement of offsets in the open
            transaction, or 0. None unless the connection has carried the whole transaction, without an error (T1).
        added_index: The Raft index at which this connection last added partitions or a group to a transaction, or -1
            (T1).
        listener: The name of the listener through which the client connected; empty for the default listener. It
            selects the broker addresses that the client is given.
        closed: The client has closed its connection, or the connection was lost.
        is_lost: For an HTTP request, whose `closed` is never set, returns whether its connection is closed.
        login_delay: The seconds by which the listener must delay its response to a failed login.
        is_confidential: The connection uses TLS or loopback, so it may carry a password or an OAuth token.
        library: With `library_version`, the software that the client says it is.
        activity: The client's `flyq.net.client_activity.ClientActivity`. None unless it is connected to this broker.
        writes_receipts: A broker makes this request to settle the client's dead letters, and so may write a receipt.
    """

    remote: str = ""
    host: str = ""
    port: int = 0
    principal: str = ANONYMOUS
    client_id: str = ""
    forward: bool = True
    scopes: tuple[Operation, ...] = ()
    session: Session | None = None
    binding: tuple[str, bytes] | None = None
    login: Any = None
    seen_index: int = 0
    added_index: int = -1
    listener: str = ""
    transactional_id: bytes = b""
    announced_index: int | None = None
    closed: bool = False
    login_delay: float = 0.0
    is_lost: Callable[[], bool] | None = None
    is_confidential: bool = False
    library: str = ""
    library_version: str = ""
    activity: Any = None
    writes_receipts: bool = False

    def has_left(self) -> bool:
        """Return whether the client is known to have closed its connection."""
        return self.closed or (self.is_lost is not None and self.is_lost())

    def set_session(self, session: Session) -> None:
        """Record a successful authentication."""
        self.principal, self.scopes, self.session = session.principal, session.scopes, session


class StageTimer(Protocol):
    """Measures the stages of a sampled request."""

    seconds: dict[str, float]

    def mark(self, stage: str) -> None: ...


class ServiceRequest(msgspec.Struct, Generic[Q_co], frozen=True, gc=False):
    """One call of a service operation.

    Attributes:
        message: The arguments. Their type selects the operation.
        payload: Record batches. The service may modify them in place.
        stages: Set if the request is sampled for latency metrics.
        metered: True if the listener charges this request to the rate quotas, by its size on the wire. If False, the
            services charge it.
    """

    peer: Peer
    message: Q_co
    payload: memoryview = memoryview(b"")
    stages: StageTimer | None = None
    metered: bool = False


class Reply(msgspec.Struct, Generic[R_co], frozen=True):
    """The result of an operation.

    Attributes:
        payload: Buffers that are sent in order, without being joined.
        payload_released: Set if the request's payload is still in use after this reply, as when an append has timed
            out. Until this future completes, that payload counts as request memory (I18).
    """

    message: R_co
    payload: Sequence[bytes | bytearray | memoryview] = ()
    payload_released: Future[Any] | None = None


ServiceResult: TypeAlias = Reply[R_co] | Awaitable[Reply[R_co] | None] | None
"""A reply, or None for no response (acks=0). An awaitable that yields None completes when the service no longer
uses the request's payload."""
ServiceHandler: TypeAlias = Callable[[ServiceRequest[Q_co]], ServiceResult[R_co]]


def map_reply(result: ServiceResult, transform: Callable[[Reply], Reply]) -> ServiceResult:
    """Apply `transform` to the reply, now or once it is available."""
    if result is None:
        return None
    if isinstance(result, Reply):
        return transform(result)
    return _map_when_ready(result, transform)


async def _map_when_ready(result: Awaitable[Reply | None], transform: Callable[[Reply], Reply]) -> Reply | None:
    reply = await result
    return None if reply is None else transform(reply)
