"""Gives Kafka clients gaps in place of the batches that have no records, as Kafka does. No I/O.

Compaction and restores leave such batches in a log. KafkaJS and Sarama would fetch them again and again, and kafka-go
panics at two in a row. So a fetch reads past them, and waits as at the end of the log if no record follows.

A partition that may still have no new record when the fetch responds gets one empty batch for its gap. Without it, a
client's position would never reach the end of a log that ends in a gap, for which Kafka Streams and Connect wait.
"""

from __future__ import annotations

from flyq.broker.services.fetch.slots import Slot, SlotSet
from flyq.host.filesystem import Buffer
from flyq.records.header import HEADER_SIZE, MAGIC_KAFKA, NO_PRODUCER, BatchHeader, iter_headers, parse_header
from flyq.records.isolation.visibility import ABORTED_ENTRY_BYTES
from flyq.records.rewriting.rewrite import emptied_batch


def may_lack_records(slot: Slot) -> bool:
    """Return whether the slot has no batch, or only one whose remaining records may all precede the fetch's offset.

    kafka-go does not move past such a batch if it is compressed, unless another batch follows in the response.
    """
    if len(slot.data) < HEADER_SIZE:
        return not len(slot.data)
    first = parse_header(slot.data)
    is_compacted = first.record_count <= first.last_offset_delta
    return is_compacted and first.base_offset < slot.wanted.offset and first.size == len(slot.data)


def note_gap(slot: Slot, batches: Buffer) -> None:
    """Record whether the batches of the slot's latest read end in a gap."""
    *_, (_, last) = iter_headers(batches)
    slot.gap_end = None if last.record_count else last
    slot.owner.has_gaps = True


def report_gaps(slots: SlotSet, max_bytes: int) -> None:
    """Add an empty batch to each slot that has found a gap and perhaps no record, as far as the response has room."""
    total = sum([slot.size + ABORTED_ENTRY_BYTES * len(slot.aborted) for slot in slots.changed])
    for slot in slots.to_read():
        if total and total + HEADER_SIZE > max_bytes:
            return
        if slot.gap_end is None or not may_lack_records(slot) or _has_failed(slot) or slot.has_new_leader():
            continue
        if slot.size or slots.reader.takes_empty_batch:
            slot.data = b"".join((slot.data, _empty_batch(slot.gap_end)))
            slot.size += HEADER_SIZE
            total += HEADER_SIZE


def _has_failed(slot: Slot) -> bool:
    """An empty batch would replace the error, and a client that ignores the batch would never see that error."""
    return slot.error is not None or (slot.download is not None and slot.download.error is not None)


def _empty_batch(gap_end: BatchHeader) -> Buffer:
    """The batch covers only the gap's last offset, because Sarama continues after the first offset of such a batch."""
    offset, epoch = gap_end.last_offset, gap_end.leader_epoch
    return emptied_batch(BatchHeader(offset, 0, epoch, MAGIC_KAFKA, 0, 0, 0, -1, -1, NO_PRODUCER, -1, -1, 0))
