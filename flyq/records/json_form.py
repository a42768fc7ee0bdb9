"""Lossless JSON representation of records that keeps text readable."""

from __future__ import annotations

import base64
from typing import Any

from flyq.records.message import Headers


def json_bytes(data: bytes | None) -> Any:
    """Text when the bytes are UTF-8, else `{"base64": ...}`."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def json_headers(headers: Headers) -> list[list[Any]]:
    """[name, value] pairs."""
    return [[name, json_bytes(value)] for name, value in headers]
