"""What brokers say to each other, as bytes: replication frames, calls, and their answers; no I/O.

A message is `kind:u8 correlation:u32 method:u16 head_size:u32 head payload`, big-endian; the payload is the rest. Head
and payload of a frame are those of `messages.encode_frame`; of a call and its answer, what the method says; the head of
an error is that of the client protocol's error frames, and it has no payload. Whatever the bytes are, `decode_message`
returns a message or raises `MalformedFrame`; the payload is a slice of what it was given.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import FrameTooLarge, MalformedFrame
from flyq.model.limits import MAX_PEER_HEAD, MAX_PEER_PAYLOAD

_FIXED = struct.Struct(">BIHI")
MAX_PEER_MESSAGE: Final = _FIXED.size + MAX_PEER_HEAD + MAX_PEER_PAYLOAD
"""Bytes of the largest message."""


class PeerKind(IntEnum):
    """What a message is."""

    FRAME = 1
    CALL = 2
    ANSWER = 3
    ERROR = 4


class PeerMessage(NamedTuple):
    """`correlation` and `method` belong to calls; 0 in frames."""

    kind: PeerKind
    correlation: int
    method: int
    head: bytes
    payload: memoryview


_KINDS: Final = {int(kind): kind for kind in PeerKind}


def encode_message(
    kind: PeerKind, correlation: int, method: int, head: Buffer, payload: Sequence[Buffer] = ()
) -> list[Buffer]:
    """The parts of a message; the payload's are not copied. Raises `FrameTooLarge`."""
    size = sum(map(len, payload))
    if len(head) > MAX_PEER_HEAD or size > MAX_PEER_PAYLOAD:
        raise FrameTooLarge(
            f"a message between brokers has at most {MAX_PEER_HEAD} bytes and a payload of {MAX_PEER_PAYLOAD}, "
            f"this one has {len(head)} and {size}"
        )
    return [_FIXED.pack(kind, correlation, method, len(head)) + head, *payload]


def decode_message(data: bytes | memoryview) -> PeerMessage:
    """See the module."""
    if len(data) < _FIXED.size:
        raise MalformedFrame(f"{len(data)} bytes are no message between brokers")
    number, correlation, method, size = _FIXED.unpack_from(data)
    kind = _KINDS.get(number)
    if kind is None:
        raise MalformedFrame(f"brokers send no message of kind {number}")
    end = _FIXED.size + size
    if size > MAX_PEER_HEAD or end > len(data):
        raise MalformedFrame(f"a message of {len(data)} bytes announces a head of {size}")
    if len(data) - end > MAX_PEER_PAYLOAD or (kind == PeerKind.ERROR and len(data) > end):
        raise MalformedFrame(f"a message of kind {number} has no payload of {len(data) - end} bytes")
    return PeerMessage(kind, correlation, method, bytes(data[_FIXED.size : end]), memoryview(data)[end:])
