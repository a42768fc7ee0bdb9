"""What comparisons of a remote log with the store have found (U14). No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from flyq.model.messages.remote import BEYOND_END, DAMAGED, MAX_FAULTS, MISSING, RemoteFault
from flyq.model.remote_log import RemoteLog, RemoteObject, object_name
from flyq.model.reports.limits import abbreviate

UNREADABLE_AFTER = 3
_MAX_NAMED_RANGES = 5
_EFFECTS = {
    MISSING: "are missing from the remote store",
    DAMAGED: "are damaged in the remote store",
    BEYOND_END: "lie beyond the end of its log, and are kept",
}


class FaultList(list[RemoteFault]):
    """The faults of one kind. Adjacent objects share a fault."""

    def __init__(self, kind: str, directory: str) -> None:
        self._kind, self._directory = kind, directory

    def add(self, row: RemoteObject) -> None:
        """Add an object that begins no earlier than the previous one."""
        if self and (row.base <= self[-1].to_offset or len(self) == MAX_FAULTS):
            self[-1].to_offset = max(self[-1].to_offset, row.end)
            self[-1].objects += 1
        else:
            self.append(RemoteFault(self._kind, row.base, row.end, 1, object_name(self._directory, row)))


class Findings:
    """Those for the objects below `prefix`.

    Attributes:
        listed: The faults that the latest listing has shown.
        listed_lost: The rows of its missing and damaged objects that have records on the disks.
        beyond_end: The tokens of its objects beyond the log's end. They stay reported when the log grows.
        damaged: The rows of the objects that were read and found damaged.
        suspected: Those whose last read found them missing or damaged, even if that could not be confirmed.
        failed_reads: For objects with records on the disks, how many reads in a row have failed while the marker
            could be read.
    """

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.listed: list[RemoteFault] = []
        self.listed_lost: set[RemoteObject] = set()
        self.beyond_end: set[int] = set()
        self.damaged: set[RemoteObject] = set()
        self.suspected: set[RemoteObject] = set()
        self.failed_reads: Counter[RemoteObject] = Counter()

    @property
    def unreadable(self) -> set[RemoteObject]:
        """U18: the objects that count as lost, although the store has only answered with errors."""
        return {row for row, count in self.failed_reads.items() if count >= UNREADABLE_AFTER}

    def is_listed_as_lost(self, row: RemoteObject) -> bool:
        return any(
            fault.kind != BEYOND_END and fault.from_offset <= row.base < fault.to_offset for fault in self.listed
        )

    def forget(self, row: RemoteObject) -> None:
        """Note that an object is intact or deleted. `listed` changes only with the next listing."""
        for rows in (self.listed_lost, self.damaged, self.suspected):
            rows.discard(row)
        self.failed_reads.pop(row, None)

    def faults(self, log: RemoteLog | None, url: str) -> list[RemoteFault]:
        """Return the faults that concern `log` as it is now, without deleted offsets."""
        if log is None or log.prefix != self.prefix:
            return []
        damaged = FaultList(DAMAGED, f"{url}/{self.prefix}")
        for row in sorted(self.damaged):
            if row.end > log.start:
                damaged.add(row)
        found = (fault for fault in (*self.listed, *damaged) if fault.to_offset > log.start)
        return [replace(fault, from_offset=max(fault.from_offset, log.start)) for fault in found]


def describe(partition_name: str, faults: Sequence[RemoteFault], kinds: Iterable[str]) -> list[str]:
    """Return a sentence for each of `kinds` that occurs."""
    texts = []
    for kind in kinds:
        if found := [fault for fault in faults if fault.kind == kind]:
            ranges = abbreviate([f"{it.from_offset} to {it.to_offset - 1}" for it in found], _MAX_NAMED_RANGES)
            texts.append(
                f"{sum(it.objects for it in found)} object(s) of {partition_name} {_EFFECTS[kind]}: offsets {ranges}, "
                f"starting with {found[0].first_object}"
            )
    return texts
