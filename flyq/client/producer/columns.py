"""Encodes a producer's batch, whose body has one CBOR column each for timestamps, keys, values, headers and offsets.

A record's headers are encoded as soon as the record is added, so later changes by the application do not affect them.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import sub

from flyq.host import accelerator
from flyq.model.cbor import decode, encode
from flyq.model.errors import InvalidRecord
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.records.builder import has_large_values, record_size, timestamp_deltas
from flyq.records.formats.body import ARRAY, BYTES_HEADS, body_parts, encode_body, item_head
from flyq.records.header import HEADER_SIZE
from flyq.records.message import Headers, HeadersLike

NULL = b"\xf6"  # CBOR null
_ARRAY_HEADS = [item_head(ARRAY, count) for count in range(24)]


class _HeaderNameCache(dict[str, tuple[bytes, int]]):
    """Maps a header name to the CBOR bytes that precede the value, and the header's `record_size` without the value."""

    def __missing__(self, name: str) -> tuple[bytes, int]:
        size = 11 + len(name.encode())  # `record_size` counts 11 bytes of overhead for each header
        entry = (_ARRAY_HEADS[2] + encode(name), size)
        if size < 256 and len(self) < 1000:
            self[name] = entry
        return entry


_HEADER_NAMES = _HeaderNameCache()


def encode_headers(headers: HeadersLike) -> tuple[bytes, int]:
    """Return a record's entry in the headers column and the bytes it adds to `record_size`. Raises `InvalidRecord`."""
    size = 5  # the overhead that `record_size` counts for the list of headers
    try:
        count = len(headers)
        if count > MAX_HEADERS_PER_RECORD:
            raise InvalidRecord(f"a record can have at most {MAX_HEADERS_PER_RECORD} headers, got {count}")
        parts = [_ARRAY_HEADS[count] if count < 24 else item_head(ARRAY, count)]
        for name, value in headers.items() if type(headers) is not list and isinstance(headers, Mapping) else headers:
            if type(name) is not str:
                raise InvalidRecord(f"a name in headers must be a str, not {type(name).__name__}")
            start, name_size = _HEADER_NAMES[name]
            if type(value) is bytes:
                parts += (start, BYTES_HEADS[len(value)], value)
                size += name_size + len(value)
            elif value is None:
                parts += (start, NULL, b"")
                size += name_size
            elif isinstance(value, str):
                data = value.encode()
                parts += (start, BYTES_HEADS[len(data)], data)
                size += name_size + len(data)
            else:
                raise InvalidRecord(f"a value in headers must be bytes, str or None, not {type(value).__name__}")
    except (TypeError, ValueError):
        raise InvalidRecord(
            "headers must be a dict or a sequence of (name, value) pairs; any str must be valid Unicode"
        ) from None
    if len(parts) != 1 + 3 * count:
        raise InvalidRecord("headers changed size during the call")
    return b"".join(parts), size


def decode_headers(entry: bytes) -> Headers | None:
    """Reverse `encode_headers`. An empty entry means no headers."""
    return tuple([(name, value) for name, value in decode(entry)]) if entry else None


def size_of(key: bytes | None, value: bytes | None, headers: HeadersLike | None) -> int:
    """`record_size` for headers in any accepted form."""
    return record_size(key, value, None) + (encode_headers(headers)[1] if headers else 0)


def python_encode_columns(
    run_starts: list[int],
    timestamps: list[int],
    keys: list[bytes | None],
    values: list[bytes | None],
    headers: bytearray,
) -> tuple[bytearray, int]:
    """Return an uncompressed batch with a zeroed header, and the batch's largest timestamp.

    Consecutive records with the same timestamp form a run. `run_starts` has the index of each run's first record, and
    `timestamps` has each run's timestamp. `keys` may be shorter than `values`; the missing keys are None. `headers` is
    the encoded entries of the headers column, or is empty if no record has headers.
    """
    count = len(values)
    deltas = None
    if len(timestamps) > 1:
        deltas = timestamp_deltas(timestamps, list(map(sub, [*run_starts[1:], count], run_starts)))
    all_keys = keys + [None] * (count - len(keys)) if keys else None
    rest = (item_head(ARRAY, count), headers, NULL) if headers else (NULL, NULL)
    # Both branches encode the last two columns, headers and offsets, as null. `rest` replaces those two.
    if has_large_values(values):
        batch = bytearray().join([bytes(HEADER_SIZE), *body_parts(deltas, all_keys, values, None)[:-1], *rest])
    else:
        body = memoryview(encode_body(deltas, all_keys, values, None))
        batch = bytearray().join([bytes(HEADER_SIZE), body[:-2], *rest])
    return batch, max(timestamps)


if accelerator.ENABLED:
    from flyq.client.producer import _records

encode_columns = _records.encode_columns if accelerator.ENABLED else python_encode_columns
