"""The validated arguments of `Client.table`."""

from __future__ import annotations

from datetime import timedelta
from math import inf
from typing import Any

from flyq.client.arguments import to_ms
from flyq.client.serialization import Deserializer, RecordDeserializer
from flyq.codecs import SchemaCodec
from flyq.model.errors import UsageError
from flyq.model.names import check_topic_name

_MIN_AGE_MS = 100


class TableSettings:
    def __init__(
        self,
        topic: str,
        key_deserializer: Deserializer[Any] | None,
        value_deserializer: Deserializer[Any] | None,
        max_age_ms: int | timedelta | None,
        max_bytes: int,
    ) -> None:
        check_topic_name(topic)
        key, value = (None if isinstance(c, SchemaCodec) else c for c in (key_deserializer, value_deserializer))
        RecordDeserializer(key, value)  # raises for a wrong codec
        age_ms = inf if max_age_ms is None else to_ms(max_age_ms)
        if not age_ms >= _MIN_AGE_MS:
            raise UsageError(f"max_age_ms must be at least {_MIN_AGE_MS} or None, not {max_age_ms!r}")
        if not max_bytes >= 1:
            raise UsageError(f"max_bytes must be at least 1, not {max_bytes!r}")
        self.topic = str.__str__(topic)  # the value of an enum, not its name
        self.key_deserializer, self.value_deserializer = key_deserializer, value_deserializer
        self.max_age_seconds, self.max_bytes = age_ms / 1000, max_bytes
