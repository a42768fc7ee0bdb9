"""Writes the keys and values of `flyq produce` with the topic's subjects, and checks those that come from a dump."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, cast

from flyq.cli.common.output import note
from flyq.cli.common.topic_schemas import TopicSchemas
from flyq.cli.produce.block_sender import Block
from flyq.model.errors import UsageError
from flyq.records.message import Message
from flyq.registry.copies import FIELDS, NO_NOTE, Note
from flyq.registry.writing import RAW, FieldWriter, Headers, Subject

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster


class BlockEncoder:
    """Applies a `FieldWriter` for keys, and one for values."""

    def __init__(self, schemas: TopicSchemas, key: FieldWriter, value: FieldWriter, raw_fields: set[str]) -> None:
        self._schemas, self._key, self._value = schemas, key, value
        self._unwarned = raw_fields
        self.encodes_values = value.encodes
        self.encodes = key.encodes or value.encodes

    @classmethod
    async def open(cls, cluster: Cluster, topic: str, codecs: Mapping[str, str | None], message: str) -> BlockEncoder:
        """`codecs` has the user's choice for "key" and "value". Raises `FlyqError`."""
        schemas = TopicSchemas(cluster)

        async def writer(field: str) -> FieldWriter:
            name = message if field == "value" else ""
            subject = Subject("") if codecs[field] == RAW else await schemas.subject(topic, field)
            made = FieldWriter(field, subject, schemas, codecs[field], f"--{field}-codec ", name)
            if made.encodes:  # fail before any input is read
                await schemas.run(lambda: schemas.payloads(made.latest(), name))
            return made

        key, value = await writer("key"), await writer("value")
        return cls(schemas, key, value, {field for field in FIELDS if codecs[field] == RAW})

    async def encode(self, block: Block, unit: str) -> tuple[Block, UsageError | None]:
        """Return the records to send. If one is refused, return its error with the earlier ones."""
        if not (self.encodes or block.notes):
            return block, None
        records: list[Message] = []
        try:
            await self._schemas.run(partial(self._encode_rest, block, records))
        except UsageError as error:
            index = len(records)
            partitions = {at: partition for at, partition in block.partitions.items() if at < index}
            failure = UsageError(f"{unit} {block.lines[index]} {error.message}")
            return Block(records, block.lines[:index], partitions), failure
        return Block(records, block.lines, block.partitions), None

    def _encode_rest(self, block: Block, records: list[Message]) -> None:
        """Append the records that `records` lacks, so that a call after a schema's lookup continues."""
        for index in range(len(records), len(block.records)):
            record = block.records[index]
            message = Message(record) if type(record) is bytes else record
            records.append(self._encode(message, block.notes.get(index, {})))

    def _encode(self, message: Message, notes: Mapping[str, Note]) -> Message:
        headers = cast("Headers", message.headers or ())  # the parsers return pairs of bytes
        value = self._value.write(message.value, headers, notes.get("value", NO_NOTE))
        key = self._key.write(message.key, headers, notes.get("key", NO_NOTE), is_tombstone=value is None)
        for field in self._unwarned & notes.keys():
            self._unwarned.remove(field)
            note(f"flyq: warning: with --{field}-codec raw, the stored bytes are written, and not the decoded {field}s")
        return Message(value, key, message.headers, message.timestamp)
