"""The frame protocol and its messages."""

from __future__ import annotations

from typing import Any

from fastcrc.crc32 import iscsi as crc32c

from flyq.broker.native.forwarding.codec import decode_forwarded, encode_forwarded
from flyq.model.cbor import decode, encode
from flyq.model.errors import FlyqError
from flyq.model.messages.core import MetadataRequest
from flyq.protocol import apis
from flyq.protocol.assembler import ByteBudget, FrameAssembler
from flyq.protocol.codec import decode_error, decode_message, decode_response, encode_error, encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame
from flyq.protocol.request import Peer, Request
from tests.fuzz.examples import example
from tests.fuzz.target import CBOR, Target

# -- frames -----------------------------------------------------------------------------------------------


def _frames() -> list[bytes]:
    small = pack_frame(Kind.REQUEST, 1, 1, 7, encode_message(MetadataRequest(["a", "b"])))
    loaded = pack_frame(Kind.RESPONSE, 7, 1, 2**32 - 1, encode_message(MetadataRequest()), 300) + b"p" * 300
    return [small, loaded, small + loaded + small, pack_frame(Kind.HEARTBEAT, 0, 0, 0, b"")]


def _seal_frame(data: bytes) -> bytes:
    if len(data) < FRAME_SIZE:
        return data
    metadata = int.from_bytes(data[14:18], "big")
    crc = crc32c(data[FRAME_SIZE : FRAME_SIZE + metadata], crc32c(data[:22]))
    return data[:22] + crc.to_bytes(4, "big") + data[FRAME_SIZE:]


def _assemble(data: bytes) -> None:
    """Frames must not depend on how the input is chunked, and the whole budget must be released."""
    whole, error = _feed(data, [len(data)])
    pieces, other = _feed(data, [1, 7, 30, 300, 3])
    assert (pieces, type(other)) == (whole, type(error))


def _feed(data: bytes, sizes: list[int]) -> tuple[list[tuple[Any, bytes, bytes]], FlyqError | None]:
    budget = ByteBudget()
    assembler = FrameAssembler(bytearray(4096), budget, max_metadata=2000, max_payload=5000)
    found: list[tuple[Any, bytes, bytes]] = []
    error: FlyqError | None = None
    position = turn = 0
    try:
        while position < len(data):
            view = assembler.get_buffer()
            count = min(len(view), len(data) - position, max(1, sizes[turn % len(sizes)]))
            view[:count] = data[position : position + count]
            position, turn = position + count, turn + 1
            for frame in assembler.received(count):
                found.append((frame.header, bytes(frame.metadata), bytes(frame.payload)))
                budget.release(frame.cost)
    except FlyqError as caught:
        error = caught
    assembler.close()
    assert budget.used == 0
    return (found if error is None else []), error


# -- messages ---------------------------------------------------------------------------------------------

_KINDS = [kind for api in apis.APIS.values() for kind in (api.request, api.response)]


def _message(data: bytes) -> None:
    """The first byte selects the message type."""
    kind = _KINDS[(data[0] if data else 0) % len(_KINDS)]
    encoded = encode_message(decode_message(kind, data[1:]))
    assert encode_message(decode_response(kind, encoded)[0]) == encoded  # details may hold a NaN, which equals nothing


def _forwarded(data: bytes) -> None:
    found = decode_forwarded(data)
    request = Request(found.api, found.version, 0, found.message, memoryview(b""), found.peer)
    round_tripped = decode_forwarded(
        encode_forwarded(
            request,
            found.message,
            fetch_id=found.fetch_id,
            cancel_fetch_id=found.cancel_fetch_id,
            wait_only=found.wait_only,
        )
    )
    assert encode_message(round_tripped.message) == encode_message(found.message)


def _requests() -> list[bytes]:
    """Return forwarded requests. Two suffice, because the `messages` target covers every message type."""
    peer = Peer(remote="h:1", principal="User:ann", client_id="c")
    request = [(api, example(api.request)) for api in (apis.METADATA, apis.CREATE_TOPICS)]
    return [
        encode_forwarded(Request(api, api.max_version, 0, message, memoryview(b""), peer), message)
        for api, message in request
    ]


TARGETS = (
    Target("cbor", decode, [encode({"a": [1, b"x", None, True, 1.5, "text"], "b": {"c": []}}), encode([[[[1]]]])]),
    Target("frames", _assemble, _frames(), seal=_seal_frame),
    Target(
        "messages",
        _message,
        [bytes([n]) + encode_message(example(k)) for n, k in enumerate(_KINDS)],
        tree=CBOR._replace(offset=1),
    ),
    Target("errors", decode_error, [encode_error(FlyqError("text", {"a": 1}))], tree=CBOR),
    Target("forwarded", _forwarded, _requests(), tree=CBOR),
)
