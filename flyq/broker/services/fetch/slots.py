"""The partitions of a fetch, and which of them must be read. No I/O.

Each partition has a `Slot`. Invariant: either the slot is in `SlotSet.changed`, or its partition had nothing to return
and will notify the slot of its next change.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from flyq.broker.services.reads.disk_reads import DiskRead
from flyq.broker.services.reads.visible_reads import Reader
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError
from flyq.model.messages.core import FetchPartition, FetchResponse, FetchResult
from flyq.records.header import BatchHeader
from flyq.remote.cache import Download
from flyq.replica.readable import ReadablePartition

_IDLE = attrgetter("idle")


class Location(NamedTuple):
    """A client's rack, the endpoint name of its listener, whether this broker is in that rack, and its connection."""

    rack: str
    endpoint: str
    is_local: bool
    connection: int


class Redirect(NamedTuple):
    """The follower from which a client should read (C4)."""

    broker: int


class RunningFetch(Protocol):
    """The fetch that is using a `SlotSet`."""

    def wake(self) -> None:
        """Schedule a read of the slots that are not idle."""

    def abort(self, outcome: FetchResponse | BaseException) -> None:
        """End with `outcome`, and leave the changes for the next fetch to report. Runs no callback of the caller."""


class Slot:
    """One partition of a fetch or a fetch session: its offset, and what the current fetch has read."""

    __slots__ = (
        "aborted", "checked", "data", "disk_read", "download", "error", "gap_end", "idle", "next_offset", "order",
        "owner", "partition", "read_in_epoch", "reported", "served_to", "size", "wanted",
    )  # fmt: skip

    def __init__(self, owner: SlotSet, wanted: FetchPartition, order: int = 0) -> None:
        self.owner = owner
        self.wanted = wanted
        self.partition: ReadablePartition | None = None
        self.next_offset = wanted.offset
        self.data: Buffer = b""
        """What the latest pass has read. A sleeping fetch drops it."""
        self.read_in_epoch = -1
        """The leader epoch in which the latest read began."""
        self.gap_end: BatchHeader | None = None
        """The last of the empty batches that a Kafka client's fetch has skipped."""
        self.aborted: Sequence[bytes] = ()
        """The aborted transactions to list with `data`."""
        self.size = 0
        """The bytes that the current fetch has read, including dropped ones."""
        self.disk_read: DiskRead | None = None
        self.download: Download[Any] | None = None
        """What the latest read lacked. Its failure does not end the fetch's wait: Java would retry without a pause."""
        self.idle = False
        """Whether the partition is unchanged since the current fetch read it. Only this class assigns it."""
        self.error: FlyqError | Redirect | None = None
        """Why the slot is not read. The fetch then responds at once."""
        self.order = order
        """A session reads its slots in ascending order."""
        self.checked = False
        """Whether a session has resolved and authorized the topic since the last call of `changed`."""
        self.reported: tuple[object, ...] | None = None
        """The offsets in a session's last successful result. None after an error."""
        self.served_to: int | None = None
        """The partition's readable end, if the session's latest fetch returned records from it."""

    def advanced(self, stable: int, watermark: int) -> None:
        """See `Watcher`."""
        owner = self.owner
        owner.changed[self] = None
        if owner.fetch is None:
            self.idle = False
            self.partition = None  # see `changed`, which is no longer called
        elif (stable if owner.reader.committed else watermark) > self.next_offset:
            self.idle = False
            owner.fetch.wake()
        elif self.partition is not None:  # the new records are behind an open transaction
            self.partition.watchers[self] = None

    def changed(self) -> None:
        """See `Watcher`."""
        owner = self.owner
        self.recheck()
        if owner.fetch is None:
            self.partition = None  # an idle session must not keep a deleted partition in memory
        else:
            owner.fetch.wake()

    def attach(self, partition: ReadablePartition) -> None:
        """Watch `partition`. A slot that the fetch does not read must still learn that its partition was replaced."""
        if partition is not self.partition:
            self.release()
            self.partition = partition
        partition.watchers[self] = None

    def watch(self) -> None:
        """Become idle until the partition changes, or the disk read or download ends."""
        assert self.partition is not None
        self.partition.watchers[self] = None
        self.idle = True

    def recheck(self) -> None:
        """Make the next fetch authorize and read the partition again."""
        self.owner.changed[self] = None
        self.idle = self.checked = False

    def move(self, wanted: FetchPartition, caught_up: bool) -> None:
        """Take a session's new request for the partition. `caught_up` means that a read would find nothing."""
        self.wanted = wanted
        self.next_offset = wanted.offset
        self.served_to = None
        self.idle = caught_up
        if caught_up:
            self.owner.changed.pop(self, None)
        else:
            self.owner.changed[self] = None

    def unread_records(self) -> int:
        """Return the number of offsets that the client may read and the fetch has not read."""
        return 0 if self.partition is None else self.owner.reader.end(self.partition) - self.next_offset

    def has_new_leader(self) -> bool:
        """Return whether the log may have been truncated since the latest read began."""
        return self.partition is None or self.partition.leader_epoch != self.read_in_epoch

    def set_disk_read(self, read: DiskRead | None) -> None:
        """Replace the read whose end wakes the fetch."""
        if self.disk_read is not None:
            self.disk_read.future.remove_done_callback(self._on_disk_read)
        self.disk_read = read
        if read is not None:
            read.future.add_done_callback(self._on_disk_read)

    def _on_disk_read(self, _: object) -> None:
        if self.disk_read is not None and self.owner.fetch is not None:
            self.idle = False
            self.owner.fetch.wake()

    def set_download(self, download: Download[Any] | None) -> None:
        """Replace the download whose end wakes the fetch."""
        if self.download is not None:
            self.download.waiters.pop(self, None)
        self.download = download
        if download is not None:
            download.waiters[self] = self._on_download
            self.owner.has_downloads = True

    def _on_download(self) -> None:
        if self.owner.fetch is not None:
            self.idle = False
            self.owner.fetch.wake()

    def drop_data(self) -> None:
        """Keep only the size of what was read, and continue reading if there are more records and room for them."""
        if len(self.data):
            self.data = b""
            self.aborted = ()
            if self.size < self.wanted.max_bytes and self.unread_records() > 0:
                self.idle = False

    def rewind(self) -> None:
        """Discard what was read."""
        self.next_offset = self.wanted.offset
        self.data = b""
        self.gap_end = None
        self.aborted = ()
        self.size = 0
        self.idle = False
        if self.disk_read is not None:
            self.set_disk_read(None)
        if self.download is not None:
            self.set_download(None)

    def release(self) -> None:
        """Stop watching the partition."""
        if self.partition is not None:
            self.partition.watchers.pop(self, None)
            self.partition = None


class SlotSet:
    """The slots of a fetch without a session. `FetchSession` extends it."""

    __slots__ = ("changed", "fetch", "has_downloads", "has_gaps", "incremental", "location", "reader")

    def __init__(self, reader: Reader, partitions: Iterable[FetchPartition] = ()) -> None:
        self.reader = reader
        self.location: Location | None = None
        self.fetch: RunningFetch | None = None
        self.has_downloads = False
        """Whether a slot of the current fetch has lacked a download."""
        self.has_gaps = False
        """Whether a slot of the current fetch has skipped empty batches."""
        self.incremental = False
        """Whether the latest request is an incremental fetch of a session."""
        self.changed: dict[Slot, None] = {}
        """The slots that the next response must consider."""
        for wanted in partitions:
            self.changed[Slot(self, wanted)] = None

    def partition_count(self) -> int:
        """Return the number of slots, changed or not."""
        return len(self.changed)

    def all_slots(self) -> list[Slot]:
        """Return the slots, changed or not."""
        return list(self.changed)

    def relocate(self, location: Location | None) -> None:
        """Set the client's location, and have every slot routed again if it has changed."""
        if location != self.location:
            self.location = location
            for slot in self.all_slots():
                slot.recheck()

    def to_read(self) -> list[Slot]:
        """Return the changed slots in the order of the response."""
        return list(self.changed)

    def has_unread(self) -> bool:
        """Return whether a slot has changed since it was read."""
        return not all(map(_IDLE, self.changed))

    def is_reading(self) -> bool:
        """Return whether a slot waits for the disk or the remote store, or must be read again."""
        return any(
            slot.disk_read is not None or not slot.idle or (slot.download is not None and slot.download.pending)
            for slot in self.changed
        )

    def awaits_download(self) -> bool:
        """Return whether a slot lacks a download that the response should wait for (U10)."""
        return any(slot.download is not None and slot.download.is_awaited for slot in self.changed)

    def has_remote_records(self) -> bool:
        """Return whether a slot has read records that are no longer on the disk."""
        return any(
            slot.size > 0 and slot.partition is not None and slot.wanted.offset < slot.partition.local_start_offset
            for slot in self.changed
        )

    def drop_data(self) -> None:
        """See `Slot.drop_data`."""
        for slot in self.changed:
            slot.drop_data()

    def rewind(self) -> None:
        """Discard what was read."""
        for slot in self.changed:
            if slot.size:
                slot.error = None  # it is about a later offset, and the client might skip the records before that
            slot.rewind()

    def to_report(self) -> list[Slot]:
        """Return the slots for which `response` needs a result, in order."""
        return list(self.changed)

    def response(self, slots: list[Slot], results: list[FetchResult]) -> FetchResponse:
        """Build the response from one result per slot."""
        return FetchResponse(results)

    def end_fetch(self) -> None:
        """Release what the fetch held, whether or not it has responded."""
        self.fetch = None
        self.has_downloads = self.has_gaps = False
        for slot in self.changed:
            if slot.partition is not None:
                slot.partition.watchers.pop(slot, None)
            if slot.disk_read is not None:
                slot.set_disk_read(None)
            if slot.download is not None:
                slot.set_download(None)
            slot.error = None  # its traceback refers to the slot
        self.changed.clear()
