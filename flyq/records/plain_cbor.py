"""CBOR for the small values that every request needs: protocol messages, metadata commands and offset records.

The results and errors are those of `flyq.model.cbor`. The accelerator avoids cbor2's cost per call and per container.
"""

from __future__ import annotations

from typing import Any

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.model import cbor
from flyq.model.limits import MAX_CBOR_DEPTH

if accelerator.ENABLED:
    from flyq.records import _plain_cbor


def encode(value: object) -> bytes:
    return (accelerator.ENABLED and _plain_cbor.encode(value, MAX_CBOR_DEPTH)) or cbor.encode(value)


def encode_each(values: list[Any]) -> list[bytes | None]:
    """Encode each value but None, which stays None. With the accelerator, this needs no Python call for each."""
    if not accelerator.ENABLED:
        return [None if value is None else cbor.encode(value) for value in values]
    compiled = _plain_cbor.encode
    return [None if value is None else compiled(value, MAX_CBOR_DEPTH) or cbor.encode(value) for value in values]


def decode(data: Buffer) -> Any:
    """Decode exactly one CBOR item. Raises `MalformedCbor`."""
    if not accelerator.ENABLED or (value := _plain_cbor.decode(data, MAX_CBOR_DEPTH)) is None:
        return cbor.decode(data)
    return value
