"""Writes the dead letters of share groups (Q7, KIP-1191), as a client of the broker's own pipeline."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Mapping
from contextlib import closing
from functools import partial
from itertools import repeat

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.served_partitions import ServedPartition
from flyq.host.filesystem import Buffer
from flyq.metadata.image.share_configs import DEAD_LETTER_COPY, DEAD_LETTER_TOPIC
from flyq.model.dead_letters import compaction_warning
from flyq.model.errors import InvalidConfig, NotReady, RecordTooLarge, UnknownTopic, error_from_code
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB, MAX_BATCH_BYTES, MIB
from flyq.model.messages.core import NO_EPOCH, ProducePartition, ProduceRequest, ProduceResponse
from flyq.model.security import DEAD_LETTER_WRITER
from flyq.model.settings.topic_config import parse_topic_config
from flyq.protocol.apis import PRODUCE
from flyq.protocol.request import Handler, Peer, Reply, Request
from flyq.records.builder import BatchBuilder, record_size
from flyq.records.decoding import budget
from flyq.records.decoding.slices import full_bytes, open_slices
from flyq.records.formats.compression import codec_number
from flyq.records.header import iter_headers
from flyq.records.message import Headers
from flyq.records.reader import record_offsets
from flyq.replica.readable import stored_read

_log = logging.getLogger("flyq.broker")

_READ_BYTES = 64 * KIB
_BATCH_BYTES = MIB
_TIMEOUT_MS = 10_000
_REJECTED, _EXHAUSTED = b"Offset rejected by client.", b"Offset delivery count exceeded the threshold."
"""Kafka's values of `__dlq.errors.message`. They are all that distinguishes the two causes."""

_Content = tuple[bytes | None, bytes | None]


class DeadLetterProducer:
    """`handle` forwards each write to the leader of the dead-letter partition."""

    def __init__(self, context: ClusterContext, handle: Handler) -> None:
        self._context = context
        self._handle = handle
        self._peer = Peer(principal=DEAD_LETTER_WRITER)
        self._reported_compacted: set[int] = set()

    async def write(
        self,
        group: bytes,
        configs: Mapping[str, str],
        source: ServedPartition,
        first: int,
        last: int,
        count: int,
        rejected: bool,
    ) -> int:
        """Write one batch of letters, and wait for all in-sync replicas. See `DeadLetterWriter`."""
        name, epoch = configs[DEAD_LETTER_TOPIC], source.leader_epoch
        target, limit = self._target(name, source)

        def headers(offset: int) -> Headers:
            return (
                ("__dlq.errors.topic", source.topic.encode()),
                ("__dlq.errors.partition", b"%d" % source.id.partition),
                ("__dlq.errors.offset", b"%d" % offset),
                ("__dlq.errors.group", group),
                ("__dlq.errors.delivery.count", b"%d" % count),
                ("__dlq.errors.message", _REJECTED if rejected else _EXHAUSTED),
            )

        data: Buffer = b""
        end = last + 1
        if configs.get(DEAD_LETTER_COPY) == "true":
            data, end = await _read(source, epoch, first, end)
        build = partial(_build, data, range(first, end), headers, limit, self._context.wall_ms())
        batch, letters = await budget.run(None, build)
        await self._produce(name, target, batch)
        return letters

    def _target(self, name: str, source: ServedPartition) -> tuple[PartitionId, int]:
        """Return the partition to write to, and its `max.message.bytes`."""
        image = self._context.image()
        if (topic := image.topic(name)) is None:
            raise UnknownTopic(f"topic {name} does not exist; create it with errors.deadletterqueue.group.enable=true")
        config = parse_topic_config({**self._context.topic_defaults, **image.effective_configs(topic)})
        if config.errors_deadletterqueue_group_enable != "true":
            raise InvalidConfig(f"topic {name} needs errors.deadletterqueue.group.enable=true")
        if name == source.topic:
            raise InvalidConfig(f"the group reads {name}, so {DEAD_LETTER_TOPIC} must name another topic")
        if config.compacts and topic.topic_id not in self._reported_compacted:  # Kafka allows such a topic
            self._reported_compacted = {topic.topic_id, *filter(image.topic_by_id, self._reported_compacted)}
            _log.warning("%s", compaction_warning(name), extra={"fields": {"event": "dead_letters_compacted"}})
        return PartitionId(topic.topic_id, source.id.partition % len(topic.partitions)), config.max_message_bytes

    async def _produce(self, name: str, target: PartitionId, batch: bytearray) -> None:
        message = ProduceRequest([ProducePartition(*target, len(batch))], timeout_ms=_TIMEOUT_MS)
        result = self._handle(Request(PRODUCE, PRODUCE.max_version, 0, message, memoryview(batch), self._peer))
        reply = result if result is None or isinstance(result, Reply) else await result
        assert reply is not None and isinstance(reply.message, ProduceResponse)
        [written] = reply.message.partitions
        if written.error:
            raise error_from_code(written.error, f"topic {name}: {written.message}")


async def _read(source: ServedPartition, epoch: int, offset: int, end: int) -> tuple[Buffer, int]:
    """Return batches from `offset` on, and the offset up to which they are complete, which is at most `end`."""
    if offset < source.log_start_offset:
        return b"", min(end, source.log_start_offset)
    read = await stored_read(source.read(offset, _READ_BYTES, epoch, NO_EPOCH, False))
    if read.next_offset <= offset:
        raise NotReady(f"offset {offset} cannot be read yet")
    return read.data, min(end, read.next_offset)


def _build(
    data: Buffer, offsets: range, headers: Callable[[int], Headers], limit: int, now_ms: int
) -> tuple[bytearray, int]:
    """Return a batch with letters for the first of `offsets`, and their number. Runs in a worker thread."""
    builder = BatchBuilder()
    with closing(_contents(data, offsets)) as contents:
        for offset, (key, value) in zip(offsets, contents, strict=False):
            if builder and builder.size + record_size(key, value, headers(offset)) > min(limit, _BATCH_BYTES):
                break
            builder.append(key, value, headers(offset), now_ms)
    # The original may have fitted into its own topic only because it was compressed.
    return builder.build(codec_number("zstd" if builder.size > limit else "none")), len(builder)


def _contents(data: Buffer, offsets: range) -> Generator[_Content]:
    """Yield the key and value at each offset. Both are None if `data` has no such record."""
    expected = offsets.start
    for position, header in iter_headers(data):
        if not header.record_count or header.last_offset < expected or header.base_offset >= offsets.stop:
            continue
        with open_slices(memoryview(data)[position : position + header.size], header) as slices:
            for part, columns, _ in slices:
                for index, offset in enumerate(record_offsets(part, columns)):
                    if offset in offsets:
                        yield from repeat((None, None), offset - expected)
                        yield _copy(columns.keys[index] if columns.keys else None), _copy(columns.values[index])
                        expected = offset + 1
    yield from repeat((None, None), offsets.stop - expected)


def _copy(field: bytes | None) -> bytes | None:
    if field is None:
        return None
    if len(whole := full_bytes(field)) > MAX_BATCH_BYTES:
        raise RecordTooLarge(f"a record exceeds {MAX_BATCH_BYTES} bytes uncompressed; disable {DEAD_LETTER_COPY}")
    return bytes(whole)
