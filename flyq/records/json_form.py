"""Lossless JSON representation of records that keeps text readable."""

from __future__ import annotations

import base64
import json
from typing import Any

import msgspec

from flyq.model.errors import UsageError
from flyq.records.message import Headers


def json_bytes(data: bytes | None) -> Any:
    """Return the bytes as text if they are valid UTF-8, and otherwise as `{"base64": ...}`."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def bytes_from_json(name: str, value: Any) -> bytes | None:
    """Reverse `json_bytes`. Raises `UsageError`, using `name` as the value's name in the message."""
    if value is None:
        return None
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError:
            raise UsageError(f"{name} cannot be encoded as UTF-8") from None
    if isinstance(value, dict) and list(value) == ["base64"] and isinstance(value["base64"], str):
        try:
            return base64.b64decode(value["base64"], validate=True)
        except ValueError:
            raise UsageError(f"{name} is not valid base64") from None
    raise UsageError(f'{name} must be text, null or {{"base64": "..."}}; write JSON inside a record as text')


class _Base64(msgspec.Struct, forbid_unknown_fields=True):
    base64: str


_BASE64 = msgspec.json.Decoder(_Base64)
_PAIRS = json.JSONDecoder(object_pairs_hook=list, parse_int=str)
"""With these options, `json.loads` would build a decoder for each call."""


def bytes_from_raw_json(name: str, raw: msgspec.Raw) -> bytes | None:
    """Like `bytes_from_json`, but return JSON other than text, null or `{"base64": ...}` exactly as it was written.

    Besides `UsageError`, this raises `msgspec.DecodeError` or `UnicodeDecodeError` if `raw` is malformed.
    """
    data = bytes(raw)
    if data[0] in b'"n':
        return bytes_from_json(name, msgspec.json.decode(data))
    if data[0] in b"{":
        try:
            return bytes_from_json(name, {"base64": _BASE64.decode(data).base64})
        except msgspec.ValidationError:
            pass
    data.decode()  # raises if `raw` is not UTF-8, which msgspec does not check for `Raw` values
    return data


def header_pairs(raw: msgspec.Raw, decoded: dict[str, msgspec.Raw]) -> list[tuple[str, msgspec.Raw]]:
    """Return the headers of a JSON object. Raises `UsageError` if decoding has dropped a repeated name."""
    if len(_PAIRS.raw_decode(str(raw, "utf-8"))[0]) > len(decoded):
        raise UsageError("headers repeat a name; write them as an array of [name, value] pairs")
    return list(decoded.items())


def json_headers(headers: Headers) -> list[list[Any]]:
    """Return the headers as JSON `[name, value]` pairs."""
    return [[name, json_bytes(value)] for name, value in headers]
