"""What differs between the links that brokers have for Raft and for everything else."""

from __future__ import annotations

import msgspec

from flyq.model.limits import (
    MAX_RAFT_FRAME,
    MAX_RAFT_UNSENT,
    RAFT_HANDSHAKE_TIMEOUT_MS,
    RAFT_LINK_IDLE_MS,
    RAFT_LINK_TIMEOUT_MS,
)


class LinkSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Of one transport. Sizes are bytes, times seconds."""

    name: str
    """Which port it is, in errors and log lines."""
    protocol: int
    """What both hellos must say: which port it is and which version of its messages."""
    max_frame: int
    """The largest frame that a peer may send, counted with the byte that says what it is."""
    max_unsent: int
    """Of what waits to be sent to one peer; a message beyond it is dropped, as a network would (RF15)."""
    reserve: int = 0
    """More room, for messages of at most 16 KiB."""
    handshake: float = RAFT_HANDSHAKE_TIMEOUT_MS / 1000
    """TLS must be through by then, and the hello within as much again."""
    idle: float = RAFT_LINK_IDLE_MS / 1000
    """A side that sent nothing for that long sends a heartbeat."""
    dead: float = RAFT_LINK_TIMEOUT_MS / 1000
    """A link from which nothing came for that long is over."""
    max_backoff: float = 0.5
    """Between two dials of a peer that does not answer, on average."""
    room: int = 64 * 1024
    """What a link receives small frames into."""
    views: bool = False
    """Bodies of large frames are handed on as views of a buffer of their own, not as bytes."""


RAFT = LinkSettings(name="Raft", protocol=1, max_frame=MAX_RAFT_FRAME, max_unsent=MAX_RAFT_UNSENT)
