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
    from collections.abc import Iterator, Sequence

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


async def _warn_of_schemas(client: Client, where: Where, tps: Sequence[TopicPartition]) -> None:
    """Only `json:` indexes decode. Only the latest records are checked, because a search must not read the topic."""
    field = "key" if where.field == "key" else "value"
    if where.field.startswith(("header:", "json:")):
        return
    with suppress(FlyqError):  # the search reports what matters
        async with client.consumer(auto_offset_reset="none") as consumer:
            latest = [record async for record in consumer.backwards(_SAMPLE_RECORDS, *tps)]
        if any(schema_id(getattr(record, field)) for record in latest):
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
        found = client.lookup(
            topic,
            where.field,
            where.value,
            prefix=where.prefix,
            newest_first=where.newest_first,
            partitions=partition_numbers,
            isolation_level=where.isolation_level,
        )
        await _warn_of_schemas(client, where, [tp for tp in tps if tp.topic == topic])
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
