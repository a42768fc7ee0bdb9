"""Encodes and decodes client requests that one broker forwards to another.

The body of a FORWARD call is the strict CBOR array `[version, api key, api version, principal, client id, remote
address, fetch id, fetch id to cancel, flags, message]`, where `message` is the request's metadata as a byte string.
Metadata here means the encoded fields of a request or response, as opposed to its payload of record batches.
The call carries the request's payload and returns the response's metadata and payload, or an empty body for acks=0.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from flyq.host.filesystem import Buffer
from flyq.model import cbor
from flyq.model.errors import InvalidRequest, MalformedCbor
from flyq.model.limits import KIB, MAX_METADATA
from flyq.model.messages.core import Message
from flyq.protocol.apis import Api, find_api, version_for
from flyq.protocol.codec import decode_message, encode_message
from flyq.protocol.request import Peer, Request

VERSION = 1
MAX_BODY = MAX_METADATA + 4 * KIB
"""The size limit of a FORWARD body: the largest request metadata, plus room for the fields before it."""
_WAIT_ONLY, _WRITES_RECEIPTS = 1, 2
"""The flags. The second is set only from `OPERATOR_ACTIONS_LEVEL` on."""

_Name = Annotated[str, Meta(max_length=512)]
_U16 = Annotated[int, Meta(ge=0, lt=2**16)]
_Count = Annotated[int, Meta(ge=0, lt=2**53)]


class _Wire(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    version: _U16
    api_key: _U16
    api_version: _U16
    principal: _Name
    client_id: _Name
    remote: _Name
    fetch_id: _Count
    cancel_fetch_id: _Count
    flags: _U16
    message: bytes


class Forwarded(NamedTuple):
    """A decoded forwarded request.

    Attributes:
        fetch_id: Identifies a fetch that waits for records, so that the sender can cancel it; 0 for other requests.
        cancel_fetch_id: The `fetch_id` of an earlier fetch that the sender no longer needs, or 0.
        wait_only: The fetch waits until records are available, but its response omits them.
    """

    api: Api
    version: int
    message: Message
    peer: Peer
    fetch_id: int = 0
    cancel_fetch_id: int = 0
    wait_only: bool = False


def encode_forwarded(
    request: Request, message: Message, *, fetch_id: int = 0, cancel_fetch_id: int = 0, wait_only: bool = False
) -> bytes:
    """Encode `message`, the part of `request` for one broker, together with the client's identity."""
    peer, version = request.peer, version_for(request.api, message)
    flags = (_WAIT_ONLY if wait_only else 0) | (_WRITES_RECEIPTS if peer.writes_receipts else 0)
    wire = [
        VERSION, request.api.key, version, peer.principal[:512], peer.client_id[:512], peer.remote[:512],
        fetch_id, cancel_fetch_id, flags, encode_message(message),
    ]  # fmt: skip
    return cbor.encode(wire)


def decode_forwarded(body: Buffer) -> Forwarded:
    """Decode a FORWARD body. The resulting request is never forwarded again.

    For any input, this raises only `InvalidRequest`, `UnknownApi` or `UnsupportedVersion`.
    """
    if len(body) > MAX_BODY:
        raise InvalidRequest(f"a forwarded request has {len(body)} bytes of metadata; the limit is {MAX_BODY}")
    try:
        wire = msgspec.convert(cbor.decode(body), _Wire, builtin_types=(bytes,))
    except MalformedCbor as error:
        raise InvalidRequest(f"a forwarded request is not valid: {error.message}") from None
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"a forwarded request has invalid fields: {error}") from None
    if wire.version != VERSION or wire.flags > _WAIT_ONLY | _WRITES_RECEIPTS:
        raise InvalidRequest(f"unsupported forwarded request: version {wire.version}, flags {wire.flags}")
    api = find_api(wire.api_key, wire.api_version)
    peer = Peer(remote=wire.remote, principal=wire.principal, client_id=wire.client_id, forward=False)
    peer.writes_receipts = bool(wire.flags & _WRITES_RECEIPTS)
    message = decode_message(api.request, wire.message)
    return Forwarded(
        api, wire.api_version, message, peer, wire.fetch_id, wire.cancel_fetch_id, bool(wire.flags & _WAIT_ONLY)
    )
