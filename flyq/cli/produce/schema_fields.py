"""`--key-codec schema` and `--value-codec schema`: write JSON input with the latest schema of the topic's subject."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from flyq.client.serialization import schemas_of
from flyq.model.errors import SchemaMismatch, UsageError
from flyq.records.message import Message
from flyq.schema import framing
from flyq.schema.definition import SchemaType

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster

Encode = Callable[[Message], None]
"""Replaces a message's JSON with framed bytes. Raises `UsageError` with a text that follows the line's number."""


async def schema_encoders(cluster: Cluster, topic: str, fields: Collection[str], message_name: str) -> list[Encode]:
    encoders: list[Encode] = []
    for field in fields:
        number, (kind, payloads) = await schemas_of(cluster).latest(f"{topic}-{field}")
        if message_name and field == "value":
            if kind is not SchemaType.PROTOBUF:
                raise UsageError(f"--message is for Protobuf, but subject {topic}-value has the type {kind}")
            payloads = payloads.of_message(message_name)  # type: ignore[attr-defined]
        encoders.append(partial(_encode, field, framing.prefix(number), payloads.from_json))
    return encoders


def _encode(field: str, prefix: bytes, from_json: Callable[[Any], bytes], message: Message) -> None:
    if (data := getattr(message, field)) is None:
        return
    try:
        payload = from_json(msgspec.json.decode(data))
    except (ValueError, RecursionError, SchemaMismatch) as error:
        try:
            if field != "key":
                raise error
            payload = from_json(data.decode())  # a key that is a string needs no quotes
        except (ValueError, RecursionError, SchemaMismatch):
            problem = error.message if isinstance(error, SchemaMismatch) else f"it is not JSON: {error}"
            raise UsageError(f"has a {field} that cannot be written: {problem}") from None
    setattr(message, field, prefix + payload)
