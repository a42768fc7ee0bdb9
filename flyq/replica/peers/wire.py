"""The wire format of inter-broker messages: replication frames, calls and responses.

A frame is a one-way replication message. A call is a request, which gets a response or an error.

A message is `kind:u8 correlation:u32 method:u16 head_size:u32 head payload`, big-endian. `frame_codec` defines
the head and payload of a frame; the method defines those of a call or response. An error has no payload,
and its head is encoded like an error in the client protocol. For any input, `decode_message` returns a message whose
payload is a slice of the input, or raises `MalformedFrame`.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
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
"""The size of the largest message, in bytes."""


class PeerKind(IntEnum):
    """The kind of an inter-broker message. `RESPONSE` is a successful response to a call."""

    FRAME = 1
    CALL = 2
    RESPONSE = 3
    ERROR = 4


class PeerMessage(NamedTuple):
    """A decoded message. `correlation` and `method` are 0 in replication frames."""

    kind: PeerKind
    correlation: int
    method: int
    head: bytes
    payload: memoryview


_KINDS: Final = {int(kind): kind for kind in PeerKind}


def encode_message(
    kind: PeerKind, correlation: int, method: int, head: Buffer, payload: Sequence[Buffer] = ()
) -> list[Buffer]:
    """Return the buffers of a message, without copying the payload. Raises `FrameTooLarge`."""
    size = sum(map(len, payload))
    if len(head) > MAX_PEER_HEAD or size > MAX_PEER_PAYLOAD:
        raise FrameTooLarge(
            f"an inter-broker message can have at most {MAX_PEER_HEAD} head bytes and {MAX_PEER_PAYLOAD} payload "
            f"bytes; got {len(head)} and {size}"
        )
    return [_FIXED.pack(kind, correlation, method, len(head)) + head, *payload]


def decode_message(data: bytes | memoryview) -> PeerMessage:
    """Decode a message without copying its payload. Raises `MalformedFrame`."""
    if len(data) < _FIXED.size:
        raise MalformedFrame(f"an inter-broker message of {len(data)} bytes is too short")
    number, correlation, method, size = _FIXED.unpack_from(data)
    kind = _KINDS.get(number)
    if kind is None:
        raise MalformedFrame(f"unknown inter-broker message kind {number}")
    end = _FIXED.size + size
    if size > MAX_PEER_HEAD or end > len(data):
        raise MalformedFrame(f"a message of {len(data)} bytes declares a head of {size} bytes")
    if len(data) - end > MAX_PEER_PAYLOAD or (kind == PeerKind.ERROR and len(data) > end):
        raise MalformedFrame(f"a message of kind {number} cannot have a payload of {len(data) - end} bytes")
    return PeerMessage(kind, correlation, method, bytes(data[_FIXED.size : end]), memoryview(data)[end:])
