"""One fetch session (KIP-227): the partitions that a client follows, and what it was last told about each. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import cast

from flyq.broker.services.fetch.slots import Slot, SlotSet
from flyq.broker.services.reads.visible_reads import Reader
from flyq.model.errors import FetchSessionNotFound
from flyq.model.messages.core import (
    NEW_SESSION,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchResult,
    KafkaFetchPartition,
    KafkaFetchRequest,
    KafkaFetchResponse,
    PartitionRef,
    next_session_epoch,
)

_ORDER = attrgetter("order")


class FetchSession(SlotSet):
    """Slots that outlive a fetch. A slot holds one partition's state, and a fetch visits only those in `changed`."""

    __slots__ = (
        "_access", "_lease_held", "_order", "by_name", "created_at", "epoch", "id", "principal", "slots", "used_at",
    )  # fmt: skip

    def __init__(
        self, session_id: int, principal: str, reader: Reader, by_name: bool, lease_held: Callable[[], bool], now: float
    ) -> None:
        super().__init__(reader)
        self.id = session_id
        self.principal = principal
        self.by_name = by_name
        """Whether the client identifies topics by name, so that a slot follows a topic that is recreated."""
        self.created_at = self.used_at = now
        self.epoch = NEW_SESSION
        """The epoch that the next request must have."""
        self.slots: dict[tuple[int | str | bytes, int], Slot] = {}
        self._lease_held = lease_held
        self._order = 0
        self._access: tuple[object, object] = (None, None)

    def update(self, message: FetchRequest, reader: Reader, acls: object, scopes: object) -> None:
        """Apply a request. After a change of ACLs, token scopes or reader, every slot is checked."""
        self.incremental = self.epoch != NEW_SESSION
        self.epoch = next_session_epoch(self.epoch)
        slots, changed = self.slots, self.changed
        if acls is not self._access[0] or scopes != self._access[1] or reader != self.reader:
            self._access, self.reader = (acls, scopes), reader
            for stale in slots.values():
                stale.recheck()
        for wanted in message.partitions:
            key = slot_key(wanted)
            slot = slots.get(key)
            if slot is None:
                self._order += 1
                slot = slots[key] = Slot(self, wanted, self._order)
                changed[slot] = None
            else:
                if wanted.topic_id != slot.wanted.topic_id:
                    slot.checked = False
                if wanted.last_epoch < 0 and wanted.position_epoch < 0 and not reader.kafka:
                    slot.reported = None  # after a seek, the client needs a result that confirms its offset (C3)
                slot.move(wanted, _has_caught_up(slot, wanted))
        if message.forget and self.incremental:
            for forgotten in message.forget:
                if (slot := slots.pop(slot_key(forgotten), None)) is not None:
                    slot.release()
                    changed.pop(slot, None)

    def partition_count(self) -> int:
        return len(self.slots)

    def all_slots(self) -> list[Slot]:
        return list(self.slots.values())

    def to_read(self) -> list[Slot]:
        return sorted(self.changed, key=_ORDER)

    def to_report(self) -> list[Slot]:
        # No event reports that the broker's leader lease has expired, and that affects every partition (L9).
        if not self._lease_held():
            self.changed.update(dict.fromkeys(self.slots.values()))
        return self.to_read() if self.changed else []

    def response(self, slots: list[Slot], results: list[FetchResult]) -> FetchResponse:
        """Select the results that the client needs, and remove the slots that are up to date from `changed`."""
        if not slots:
            return (KafkaFetchResponse if self.reader.kafka else FetchResponse)([], self.id)
        included, requested = [], []
        for slot, result in zip(slots, results, strict=True):
            offsets = None
            if not result.error and result.lease and result.preferred_read_replica < 0:
                offsets = result.high_watermark, result.log_start_offset, result.undecided
            if result.size or offsets is None or offsets != slot.reported:
                slot.reported = offsets
                included.append(result)
                requested.append(slot.wanted)
            slot.served_to = result.high_watermark if result.size else None
            if result.size:
                # The slot stays changed, because only the client advances its offset.
                if self.incremental:
                    self._order = slot.order = self._order + 1
            elif offsets is not None and slot.idle and slot.checked and result.high_watermark <= slot.wanted.offset:
                del self.changed[slot]
        if self.reader.kafka:
            return KafkaFetchResponse(included, self.id, cast("list[KafkaFetchPartition]", requested))
        return FetchResponse(included, self.id)

    def end_fetch(self) -> None:
        self.fetch, self.has_downloads, self.has_gaps = None, False, False
        for slot in self.changed:
            slot.rewind()
            if slot.error is not None:
                slot.release()
                slot.error, slot.checked = None, False
            elif slot.partition is not None and slot not in slot.partition.watchers:
                slot.partition = None  # the slot would not learn that the partition was deleted

    def close(self) -> None:
        """End the waiting fetch, whose response says that there is no session, and release the partitions."""
        self.id = 0
        if self.fetch is not None:
            self.fetch.abort(FetchResponse([]) if self.incremental else FetchSessionNotFound())
        for slot in self.slots.values():
            slot.release()
        self.slots.clear()
        self.changed.clear()


def _has_caught_up(slot: Slot, wanted: FetchPartition) -> bool:
    """Return whether the client has only advanced past its last result, so a read would find no records or error."""
    partition, previous = slot.partition, slot.wanted
    return (
        wanted.offset == slot.served_to
        and slot.checked
        and slot.reported is not None
        and partition is not None
        and slot in partition.watchers  # nothing has changed since that result
        and wanted.leader_epoch == previous.leader_epoch
        and wanted.last_epoch == previous.last_epoch
        # An older epoch must be checked against the log (C3).
        and (wanted.last_epoch if wanted.last_epoch >= 0 else wanted.position_epoch) in (-1, partition.leader_epoch)
    )


def slot_key(ref: PartitionRef) -> tuple[int | str | bytes, int]:
    """Return a partition's key in the session, with the topic name or id that the client uses."""
    return ref.topic if type(ref) is KafkaFetchPartition else ref.topic_id, ref.partition


def uses_names(message: FetchRequest) -> bool:
    """Return whether a request identifies topics by name."""
    return type(message) is KafkaFetchRequest and message.by_name
