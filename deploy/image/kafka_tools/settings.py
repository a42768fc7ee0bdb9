"""A tool's connection settings: the brokers' addresses, and the properties of `--command-config`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from flyq.client.cluster.bootstrap import Address
from flyq.kafka_import.source.properties import parse_properties
from flyq.kafka_import.source.security import Security, load_security
from kafka_tools.errors import ToolError

_ADDRESS = re.compile(r"(?:[\w%.-]*://)?\[?([\w%.:-]*)\]?:([0-9]{1,5})", re.ASCII)
"""As in Kafka, a scheme is only a listener's name, and the host can be empty."""
_REQUEST_TIMEOUT_MS, _CALL_TIMEOUT_MS = 30_000, 60_000


class Settings(NamedTuple):
    """`request_timeout` limits one attempt, and `call_timeout` all attempts of a request. Both are in seconds."""

    bootstrap: tuple[Address, ...]
    security: Security
    request_timeout: float
    call_timeout: float


def load_settings(bootstrap: str | None, file: str | None) -> Settings:
    """`bootstrap` replaces the file's `bootstrap.servers`. Raises `ToolError` or `FlyqError`."""
    properties = {} if file is None else _read_properties(file)
    addresses = _addresses(properties.get("bootstrap.servers", "") if bootstrap is None else bootstrap)
    request_ms = _milliseconds(properties, "request.timeout.ms", _REQUEST_TIMEOUT_MS)
    call_ms = _milliseconds(properties, "default.api.timeout.ms", max(_CALL_TIMEOUT_MS, request_ms))
    return Settings(addresses, load_security(properties), request_ms / 1000, call_ms / 1000)


def _read_properties(path: str) -> dict[str, str]:
    try:
        with open(path, "rb") as file:
            return parse_properties(file.read())
    except OSError as error:
        raise ToolError(f"{path}: {error.strerror}") from None


def _addresses(text: str) -> tuple[Address, ...]:
    addresses = []
    for item in filter(None, map(str.strip, text.split(","))):
        if not (found := _ADDRESS.fullmatch(item)) or int(found[2]) > 65535:
            raise ToolError(f"Invalid url in bootstrap.servers: {item}")
        addresses.append(Address(found[1] or "localhost", int(found[2])))
    if not addresses:
        raise ToolError("Please specify --bootstrap-server.")
    return tuple(addresses)


def _milliseconds(properties: Mapping[str, str], key: str, default: int) -> int:
    text = properties.get(key, str(default))
    if not re.fullmatch("[0-9]{1,10}", text) or int(text) >= 2**31:
        raise ToolError(f"Invalid value {text} for configuration {key}: expected a number of milliseconds")
    return int(text)
