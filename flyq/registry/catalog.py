"""A broker's `writing.Catalog`: its copy of the registry, and the subprocess that converts records."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from flyq.model.errors import InvalidSchema
from flyq.registry.conversion import ReadAhead, Task
from flyq.registry.copies import fingerprint, json_payload
from flyq.registry.decoder import RecordDecoder
from flyq.registry.jobs import Action
from flyq.registry.writing import Schema, Subject
from flyq.schema.definition import SchemaType


class BrokerCatalog:
    """For one request, in one thread at a time. The methods that convert data block."""

    def __init__(self, decoder: RecordDecoder) -> None:
        self._decoder, self._state = decoder, decoder.registry.state
        self._ahead = ReadAhead(decoder.converter)
        self._schemas: dict[bytes, Schema | None] = {}

    def subject(self, topic: str, field: str) -> Subject:
        """Call it on the event loop, which changes the versions."""
        name = f"{topic}-{field}"
        return Subject.of(name, self._state.versions(name, deleted=True))

    def schema(self, prefix: bytes) -> Schema | None:
        if prefix not in self._schemas:
            uses = self._decoder.uses(prefix)
            self._schemas[prefix] = Schema(uses[0].id, self._state.resolve(*uses[0].content)) if uses else None
        return self._schemas[prefix]

    def with_fingerprint(self, wanted: str) -> Schema | None:
        for schema_id in self._state.ids():
            with suppress(InvalidSchema):
                if (definition := self._state.definition(schema_id)) and fingerprint(definition) == wanted:
                    return Schema(schema_id, definition)
        return None

    def to_json(self, schema: Schema, data: bytes) -> bytes:
        if schema.definition.type is SchemaType.JSON:
            return json_payload(data)
        return self._ahead.result(Task(schema.definition, data))

    def from_json(self, schema: Schema, text: bytes, message: str) -> bytes:
        return self._ahead.result(Task(schema.definition, text, Action.WRITE, message))

    def expect(self, inputs: Iterable[tuple[Schema, bytes, str]]) -> None:
        """Name the arguments that `from_json` will probably get, which makes it faster."""
        self._ahead.expect(Task(schema.definition, text, Action.WRITE, message) for schema, text, message in inputs)
