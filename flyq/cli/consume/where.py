"""`flyq consume --where`: look up records by secondary index."""

from __future__ import annotations

import logging
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

from flyq.cli.common.input import argument_bytes
from flyq.cli.common.output import note
from flyq.cli.consume.record_filter import parse_hex
from flyq.cli.consume.writer import RecordWriter
from flyq.client.settings import ConsumerSettings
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

_SAMPLE_RECORDS = 100


OLDEST, NEWEST = "oldest", "newest"
ORDERS = (OLDEST, NEWEST)


class Where(NamedTuple):
    """An index lookup: a field as named in `index.secondary`, and a value or prefix, as text, as bytes or as both."""

    field: str
    value: bytes | None
    prefix: bool
    data: bytes | None = None
    newest_first: bool = False
    isolation_level: IsolationLevel = "read_committed"


def parse_where(text: str | None, digits: str | None = None) -> Where | None:
    """Parse `--where` and `--where-hex`. Raises `UsageError`."""
    typed = None if text is None else _parse("--where", text)
    if digits is None:
        return typed
    binary = _parse("--where-hex", digits)
    if typed is not None and (typed.field, typed.prefix) != (binary.field, binary.prefix):
        raise UsageError("--where and --where-hex must name the same field, and both or neither must end with *")
    data = parse_hex("--where-hex", (binary.value or b"").decode(errors="replace"))
    return binary._replace(value=None if typed is None else typed.value, data=data)


def _parse(option: str, text: str) -> Where:
    """Parse `key=V`, `header.NAME=V`, `json.PATH=V` or `cbor.PATH=V`.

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
            f"{option} takes key=V, header.NAME=V, json.PATH=V or cbor.PATH=V, not {text[:100]!r}: {error.message}"
        ) from None
    if value.endswith("\\*"):
        return Where(field, argument_bytes(value[:-2] + "*"), prefix=False)
    if value.endswith("*"):
        return Where(field, argument_bytes(value[:-1]), prefix=True)
    return Where(field, argument_bytes(value), prefix=False)


async def _encoded_keys(client: Client, topic: str, key: bytes, *, prefix: bool) -> tuple[Sequence[int], list[bytes]]:
    """Return the ids of the versions of a key's subject, and the bytes that it has in them."""
    from flyq.cli.common.topic_schemas import TopicSchemas
    from flyq.registry.writing import searched_keys

    schemas = TopicSchemas(client._require_open_cluster())
    subject = await schemas.subject(topic, "key")
    if subject.ids and prefix:
        raise UsageError(
            f"keys with the schema of {subject.name} cannot be found by a prefix; give the whole key, or pass "
            "--key-codec raw to compare stored bytes"
        )
    return subject.ids, await schemas.run(lambda: searched_keys(schemas, subject, key))


async def _warn_of_schemas(
    client: Client, where: Where, tps: Sequence[TopicPartition], covered: set[int | None]
) -> None:
    """Only `json:` indexes decode. Only the latest records are checked, because a search must not read the topic.

    `covered` has the ids of the schemas with which the value has been encoded, if it fits them.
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
        if writer.remaining != 0:
            with _printing_warnings():
                await writer.write_all(_matches(client, where, [tp for tp in tps if tp.topic == topic], wanted))


async def _matches(
    client: Client, where: Where, tps: Sequence[TopicPartition], wanted: RecordFilter
) -> AsyncIterator[ConsumerRecord]:
    from flyq.client.consumer.lookup import build_query, look_up

    cluster, topic = client._require_open_cluster(), tps[0].topic
    values = [each for each in (where.value, where.data) if each is not None]
    if where.field != "key":
        await _warn_of_schemas(client, where, tps, {None})
    elif where.value is not None and not wanted.has_raw_keys and (where.value or not where.prefix):
        ids, encoded = await _encoded_keys(client, topic, where.value, prefix=where.prefix)
        if where.data is None:
            await _warn_of_schemas(client, where, tps, {None, *ids})
        values += encoded
    first, *others = dict.fromkeys(values)
    query = build_query(
        where.field,
        first,
        prefix=where.prefix,
        newest_first=where.newest_first,
        limit=None,
        start=None,
        max_decompressed_bytes=ConsumerSettings().max_decompressed_bytes,
        isolation_level=where.isolation_level,
    )
    async for record in look_up(cluster, topic, query, [tp.partition for tp in tps], others):
        if not wanted.is_active or await wanted.select(cluster, [record]):
            yield record
