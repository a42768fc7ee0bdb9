"""`flyq consume --where`: look up records by secondary index."""

from __future__ import annotations

import logging
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

from flyq.cli.common.input import argument_bytes
from flyq.cli.common.output import note
from flyq.cli.consume.writer import RecordWriter
from flyq.model.errors import ConfigError, FlyqError, UsageError
from flyq.model.index_fields import parse_index_field
from flyq.schema.framing import schema_id

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence

    from flyq.cli.consume.record_filter import RecordFilter
    from flyq.client.api import Client
    from flyq.client.options import IsolationLevel
    from flyq.client.records import ConsumerRecord
    from flyq.model.ids import TopicPartition

_WRITE_BATCH_RECORDS = 500
_SAMPLE_RECORDS = 100


OLDEST, NEWEST = "oldest", "newest"
ORDERS = (OLDEST, NEWEST)


class Where(NamedTuple):
    """An index lookup: a field as named in `index.secondary`, and a value or value prefix."""

    field: str
    value: bytes
    prefix: bool
    newest_first: bool = False
    isolation_level: IsolationLevel = "read_committed"


def parse_where(text: str) -> Where:
    """Parse `key=V`, `header.NAME=V`, `json.PATH=V` or `cbor.PATH=V`. Raises `UsageError`.

    A trailing `*` makes V a prefix; a trailing `\\*` is a literal asterisk.
    """
    name, equals, value = text.partition("=")
    kind, dot, rest = name.partition(".")
    try:
        if not equals:
            raise ConfigError("missing =")
        field = parse_index_field(f"{kind}:{rest}" if dot else kind).text
    except ConfigError as error:
        raise UsageError(
            f"--where takes key=V, header.NAME=V, json.PATH=V or cbor.PATH=V, not {text[:100]!r}: {error.message}"
        ) from None
    if value.endswith("\\*"):
        return Where(field, argument_bytes(value[:-2] + "*"), prefix=False)
    if value.endswith("*"):
        return Where(field, argument_bytes(value[:-1]), prefix=True)
    return Where(field, argument_bytes(value), prefix=False)


async def _values(client: Client, where: Where, topic: str) -> dict[int | None, bytes]:
    """Return the bytes to look up. A key has other bytes in each version of its subject, which are listed by id."""
    from flyq.cli.common.topic_schemas import TopicSchemas
    from flyq.registry.writing import stored_keys

    schemas = TopicSchemas(client._require_open_cluster())
    subject = await schemas.subject(topic, "key")
    if subject.ids and where.prefix:
        raise UsageError(
            f"keys with the schema of {subject.name} cannot be found by a prefix; give the whole key, or pass "
            "--key-codec raw to compare stored bytes"
        )
    encoded = await schemas.run(lambda: stored_keys(schemas, subject, where.value))
    return dict([(None, where.value), *encoded.items()])


async def _merged(lookups: Sequence[AsyncIterator[ConsumerRecord]], where: Where) -> AsyncIterator[ConsumerRecord]:
    """Merge by timestamp, as one lookup merges its partitions."""
    heads = {lookup: record for lookup in lookups if (record := await anext(lookup, None)) is not None}
    choose = max if where.newest_first else min
    while heads:
        lookup = choose(heads, key=lambda each: (heads[each].timestamp, heads[each].offset))
        yield heads.pop(lookup)
        if (record := await anext(lookup, None)) is not None:
            heads[lookup] = record


async def _warn_of_schemas(
    client: Client, where: Where, tps: Sequence[TopicPartition], covered: set[int | None]
) -> None:
    """Only `json:` indexes decode. Only the latest records are checked, because a search must not read the topic.

    `covered` has the ids for which the value has been encoded.
    """
    field = "key" if where.field == "key" else "value"
    if where.field.startswith(("header:", "json:")):
        return
    with suppress(FlyqError):  # the search reports what matters
        async with client.consumer(auto_offset_reset="none") as consumer:
            latest = [record async for record in consumer.backwards(_SAMPLE_RECORDS, *tps)]
        if {schema_id(getattr(record, field)) for record in latest} - covered:
            note(
                f"flyq: warning: {tps[0].topic} has {field}s that begin with a schema id, and the index does not "
                "decode them, so they cannot match; filter the output of flyq consume -o start -e instead"
            )


class _Notes(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        note(f"flyq: warning: {record.getMessage()}")


@contextmanager
def _printing_warnings() -> Iterator[None]:
    """Commands discard the client's log, but must say that a lookup may have missed records."""
    from flyq.client.consumer.lookup import log

    handler, level = _Notes(), log.level
    log.addHandler(handler)
    log.setLevel(logging.WARNING)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(level)


async def write_matches(
    client: Client,
    where: Where,
    tps: Sequence[TopicPartition],
    wanted: RecordFilter,
    writer: RecordWriter,
) -> None:
    """Write the matching records in the requested order, one topic at a time."""
    for topic in dict.fromkeys(tp.topic for tp in tps):
        partition_numbers = [tp.partition for tp in tps if tp.topic == topic]
        batch: list[ConsumerRecord] = []
        values: dict[int | None, bytes] = {None: where.value}
        matches_all = where.prefix and not where.value
        if where.field == "key" and not (wanted.has_raw_keys or matches_all):
            values = await _values(client, where, topic)
        lookups = [
            client.lookup(
                topic,
                where.field,
                value,
                prefix=where.prefix,
                newest_first=where.newest_first,
                partitions=partition_numbers,
                isolation_level=where.isolation_level,
            )
            for value in values.values()
        ]
        found = lookups[0] if len(lookups) == 1 else _merged(lookups, where)
        if where.field != "key" or not (wanted.has_raw_keys or matches_all):
            await _warn_of_schemas(client, where, [tp for tp in tps if tp.topic == topic], set(values))
        with _printing_warnings():
            async for record in found:
                if not wanted.is_active or await wanted.select(client._require_open_cluster(), [record]):
                    batch.append(record)
                if len(batch) in (_WRITE_BATCH_RECORDS, writer.remaining):
                    await writer.write(batch)
                    batch = []
                if writer.remaining == 0:
                    return
        await writer.write(batch)
