"""The client's side of one incremental fetch session. No I/O.

The broker remembers the session's partitions and offsets, so a request lists only the changes. A request is sent when
the previous one has returned, or earlier to add or move a partition, which makes the waiting one return. Two responses
can therefore have the same records, and a response can have results for an offset that has since been replaced.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, NamedTuple, TypeAlias, TypeVar

from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.core import NEW_SESSION, FetchPartition, FetchResult, PartitionRef, next_session_epoch

E = TypeVar("E")
Key: TypeAlias = tuple[int, int]
"""(topic id, partition)"""

_MAX_IN_FLIGHT = 2


class Changes(NamedTuple):
    """The session fields of a request. `number` counts the session's requests and, unlike `epoch`, never wraps."""

    number: int
    epoch: int
    partitions: list[FetchPartition]
    forget: list[PartitionRef]


class FetchSession(Generic[E]):
    """A session that `broker` granted for a full fetch of the partitions `opened`.

    Its *members* are the partitions that the caller wants to read, each with an `entry` of the caller's choice. There
    are none at first. The next request makes the broker forget all other partitions.
    """

    def __init__(self, broker: int, session_id: int, opened: Iterable[PartitionRef]) -> None:
        self.broker = broker
        self.id = session_id
        self.members: dict[Key, tuple[E, FetchPartition]] = {}
        self.empty_responses = 0
        """How many requests in a row have returned no records."""
        self._sent_in: dict[Key, int] = {(ref.topic_id, ref.partition): 0 for ref in opened}
        """For each partition that the broker has, the number of the last request that listed it."""
        self._updates: dict[Key, FetchPartition] = {}
        self._forget = set(self._sent_in)
        self._epoch = NEW_SESSION
        self._number = 0
        self._in_flight: set[int] = set()
        self._repeats_records = False  # the newest request finds records at once, so it need not be interrupted

    @property
    def has_room(self) -> bool:
        """Whether one more partition fits. One full fetch must be able to rebuild the session."""
        return len(self.members) < MAX_PARTITIONS_PER_REQUEST

    def put(self, entry: E, requested: FetchPartition) -> None:
        """Add a member, or change what is requested for it."""
        key, member = (requested.topic_id, requested.partition), (entry, requested)
        if self.members.get(key) != member:
            self.members[key] = member
            self._updates[key] = requested
            self._forget.discard(key)

    def remove(self, key: Key) -> None:
        """Remove a member. That alone does not interrupt a waiting request."""
        del self.members[key]
        self._updates.pop(key, None)
        if key in self._sent_in:
            self._forget.add(key)

    @property
    def is_due(self) -> bool:
        """Whether to send a request now. Without members none is sent, because that would end the session."""
        if not self.members or len(self._in_flight) >= _MAX_IN_FLIGHT:
            return False
        return self._number not in self._in_flight or (bool(self._updates) and not self._repeats_records)

    def start(self) -> Changes:
        """Return the next request's fields, and count it as in flight until `finished`."""
        self._number += 1
        self._epoch = next_session_epoch(self._epoch)
        self._in_flight.add(self._number)
        self._repeats_records = False
        updates, self._updates = self._updates, {}
        forget, self._forget = self._forget, set()
        for key in updates:
            self._sent_in[key] = self._number
        for key in forget:
            del self._sent_in[key]
        return Changes(
            self._number, self._epoch, list(updates.values()), [PartitionRef(*key) for key in sorted(forget)]
        )

    def finished(self, number: int) -> None:
        """Record that a request has completed or failed. Call this before `match`."""
        self._in_flight.discard(number)
        self.empty_responses += number == self._number

    def match(self, number: int, result: FetchResult) -> tuple[E, FetchPartition] | None:
        """Return the member for a result of request `number`, or None if it has been changed or removed since."""
        key = result.topic_id, result.partition
        if result.size > 0 or result.error or not result.lease:
            self.empty_responses = 0
        member = self.members.get(key)
        if member is None or key in self._updates or self._sent_in[key] > number:
            return None
        if result.size > 0 and number < self._number:
            # The newer request returns these records again, at once. If another request overlapped it, that one would
            # repeat records too, and so on without end.
            self._repeats_records = True
        return member
