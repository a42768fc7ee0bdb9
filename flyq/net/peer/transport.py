"""Interfaces and settings of inter-broker transports.

A transport carries opaque messages on one event loop. It delivers only messages that were sent, in order on each link.
Messages that it has queued are lost only if the link breaks, and then only the last ones sent on that link.
"""

from __future__ import annotations

import enum
from typing import Any, Protocol

import msgspec

from flyq.model.cbor import decode, encode
from flyq.model.errors import InvalidRequest
from flyq.model.limits import (
    MAX_CLUSTER_ID,
    MAX_NODE_ID,
    MAX_RAFT_FRAME,
    MAX_RAFT_UNSENT,
    RAFT_HANDSHAKE_TIMEOUT_MS,
    RAFT_LINK_IDLE_MS,
    RAFT_LINK_TIMEOUT_MS,
)

PROTOCOL_VERSION = 1
"""The version of Raft's messages. Increment it for a change that older nodes cannot understand."""
PROCESS_ID_SIZE = 16
_DUPLICATE, _REMOVED = "duplicate", "removed"


class Hello(msgspec.Struct, frozen=True):
    """The first frame in each direction of a link (RF19). `process_id` is random, and new at every start."""

    cluster_id: str
    node_id: int
    incarnation: int
    """A number that the broker increases at every start."""
    process_id: bytes
    rejoin: bool = False
    """Set by a Raft node that is not a full member yet, because it may have lost votes and log entries (RF18)."""
    voters: tuple[int, ...] = ()
    """The founding voters after `cluster grow`, else empty. Both sides must agree, unless `voters_changed` (RF21)."""
    duplicate: bool = False
    """Set in a reply to refuse the connecting node, because another process has the same node id."""
    voters_changed: bool = False
    """Whether the sender has a voter entry or a recovery id (V8)."""
    recovery: int = 0
    """The id of the last forced recovery. Both sides must agree (V9)."""
    removed: bool = False
    """Set in a reply to refuse a decommissioned node."""


class Refusal(enum.Enum):
    """Why a connection was refused. The value appears in the log."""

    TLS = "tls"
    """The handshake failed or timed out: the peer has no certificate of this cluster, or is other software."""
    IDENTITY = "identity"
    """The certificate names no node of this cluster, or a node other than the one that was dialed."""
    HELLO = "hello"
    """The hello is malformed, late, or contradicts the certificate."""
    CLUSTER = "cluster"
    """The hello names another cluster."""
    VERSION = "version"
    """The peer speaks another version of the protocol."""
    VOTERS = "voters"
    """The peer has another voter set."""
    RECOVERY = "recovery"
    """One side's metadata is from before a forced recovery."""
    DUPLICATE = "duplicate"
    """Another process with this node id is connected and alive."""
    FRAME = "frame"
    """A frame is too large, of an unknown kind, or its message is malformed."""


class Receiver(Protocol):
    """A node's callbacks for transport events. They run on the event loop and must not block."""

    def own_hello(self) -> Hello:
        """Return the hello to send on a new link."""
        ...

    def peer_history(self, hello: Hello) -> None:
        """Handle a member's hello that has `voters_changed` set, before its link is accepted or refused."""
        ...

    def peer_connected(self, peer: int, hello: Hello) -> None:
        """Handle a new link. For each peer, calls to this method and to `peer_lost` alternate."""
        ...

    def peer_message(self, peer: int, body: bytes) -> None:
        """Handle a message. Raise `FlyqError` if it is malformed, which closes the link."""
        ...

    def peer_lost(self, peer: int) -> None:
        """Handle a broken link."""
        ...


class Transport(Protocol):
    """Carries messages between nodes, with the guarantees stated in the module docstring."""

    async def start(self, receiver: Receiver) -> None:
        """Listen and dial. Raises `ConfigError` when the address cannot be bound."""
        ...

    async def stop(self) -> None:
        """Close everything; idempotent."""
        ...

    def send(self, peer: int, body: bytes) -> bool:
        """Queue a message. Returns False if it was dropped because there is no link or the queue is full."""
        ...

    def unsent(self, peer: int) -> int:
        """Return the number of bytes queued for `peer`."""
        ...


def encode_hello(hello: Hello, protocol: int = PROTOCOL_VERSION) -> bytes:
    if hello.duplicate or hello.removed:
        return encode([protocol, _REMOVED if hello.removed else _DUPLICATE])
    fields = [protocol, hello.cluster_id, hello.node_id, hello.incarnation, hello.process_id, hello.rejoin]
    if hello.voters_changed:
        return encode([*fields, list(hello.voters), hello.recovery])
    return encode([*fields, list(hello.voters)] if hello.voters else fields)


class WrongVersion(InvalidRequest):
    """The hello has another protocol version, or is meant for another port."""


class DuplicateNode(InvalidRequest):
    """The peer is connected to another process that has this node's id."""


class RemovedNode(InvalidRequest):
    """The peer's metadata shows that this node was decommissioned."""


def decode_hello(body: bytes | memoryview, protocol: int = PROTOCOL_VERSION) -> Hello:
    """Decode and validate a hello. Raises `MalformedCbor`, or `InvalidRequest` or one of its subclasses above."""
    fields: Any = decode(body, max_depth=2)
    if not isinstance(fields, list) or not fields or type(fields[0]) is not int:
        raise InvalidRequest("a hello must be a list that starts with the protocol version")
    if fields[0] != protocol:
        raise WrongVersion(
            f"the peer uses protocol {fields[0]} and this port {protocol}: check its FlyQ version and the configured "
            "ports"
        )
    if fields[1:] == [_DUPLICATE]:
        raise DuplicateNode(
            "another running process has this broker's id. If this broker was replaced (flyq admin brokers replace), "
            "stop it and never start it again; two brokers must not share an id"
        )
    if fields[1:] == [_REMOVED]:
        raise RemovedNode("this broker was decommissioned")
    changed = len(fields) == 8
    recovery = fields.pop() if changed else 0
    if type(recovery) is not int or not 0 <= recovery < 2**63:
        raise InvalidRequest("a hello's recovery id is out of range")
    voters = fields.pop() if len(fields) == 7 and type(fields[6]) is list and (fields[6] or changed) else []
    if any(type(voter) is not int for voter in voters):
        raise InvalidRequest("a hello's voters must be node ids")
    if [type(field) for field in fields[1:]] != [str, int, int, bytes, bool]:
        raise InvalidRequest("a hello must contain cluster id, node id, incarnation, process id and rejoin flag")
    hello = msgspec.structs.replace(Hello(*fields[1:]), voters=tuple(voters), voters_changed=changed, recovery=recovery)
    if len(hello.cluster_id.encode()) > MAX_CLUSTER_ID or not 0 <= hello.node_id <= MAX_NODE_ID:
        raise InvalidRequest("a hello's cluster id or node id is out of range")
    if not 0 <= hello.incarnation < 2**63 or len(hello.process_id) != PROCESS_ID_SIZE:
        raise InvalidRequest("a hello's incarnation or process id is out of range")
    return hello


class LinkSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one transport. Sizes are in bytes and times in seconds."""

    name: str
    """The port's name in errors and logs."""
    protocol: int
    """The number that both hellos must carry. It identifies the port's purpose and its message version."""
    max_frame: int
    """The largest frame that a peer may send, including its kind byte."""
    max_unsent: int
    """The send queue limit per peer. Further messages are dropped, as by a lossy network (RF15)."""
    control_reserve: int = 0
    """Send queue room beyond `max_unsent` that only small (control) messages, of at most 16 KiB, may use."""
    handshake_timeout: float = RAFT_HANDSHAKE_TIMEOUT_MS / 1000
    """The timeout for the TLS handshake, and then again for the hello."""
    heartbeat_interval: float = RAFT_LINK_IDLE_MS / 1000
    """Each side sends two pings in this time, so that a working link is never silent for this long."""
    dead_timeout: float = RAFT_LINK_TIMEOUT_MS / 1000
    """A link that has received nothing for this long is closed."""
    max_backoff: float = 0.5
    """The longest backoff between attempts to connect to an unresponsive peer, before jitter."""
    receive_buffer: int = 64 * 1024
    """The size of a link's receive buffer for small frames."""
    zero_copy: bool = False
    """Whether large messages are delivered as memoryviews of their own buffer instead of being copied to bytes."""
    delivery_seconds: float = float("inf")
    """Once handling its messages has taken this long, a link stops reading until the next event loop iteration."""


RAFT = LinkSettings(name="Raft", protocol=PROTOCOL_VERSION, max_frame=MAX_RAFT_FRAME, max_unsent=MAX_RAFT_UNSENT)
