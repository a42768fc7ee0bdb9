"""Finds the input record whose output cannot be written, and decides whether that record is to blame. No I/O.

Brokers reject whole batches, so the search halves the transaction until it has one record. That record's dead letter
shares a transaction with the next record's output, if there is any. A cause that rejects every record is therefore
noticed before a dead letter commits.
"""

from __future__ import annotations

from collections import Counter
from math import inf
from operator import attrgetter

from flyq.client.group.exactly_once.outputs import Output, RecordOutput
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.refusals import CONTENT_ERRORS, TOPIC_ERRORS
from flyq.model import errors
from flyq.model.errors import FlyqError
from flyq.model.limits import KIB, MAX_PARTITIONS_PER_TRANSACTION

MAX_CONTENT_REJECTIONS = 100
MAX_TOPIC_REJECTIONS = 10
MAX_TIMEOUT_REJECTIONS = 3
"""This many rejected records of an input topic in a row suggest a cause that is not their own."""

_LARGE_OUTPUT = 16 * KIB
_TIMEOUTS_OF_LARGE_OUTPUT = 3
_TIMEOUTS_OF_SMALL_OUTPUT = 10


class Rejections:
    """One run's search for rejected records. `max_records` limits the next transaction."""

    def __init__(self) -> None:
        self.max_records: float = inf
        self._suspects = 0
        self._written_topics: set[str] = set()
        self._streaks: Counter[str] = Counter()
        """For each input topic, the rejected records that were committed since its last accepted output."""
        self._timed_out: RecordOutput | None = None
        self._timeouts = 0

    @property
    def is_searching(self) -> bool:
        return self._suspects > 0

    def committed(self, output: Output) -> None:
        if not output.records:
            return
        self._written_topics.update(map(attrgetter("topic"), output.sends))
        if self._streaks or output.rejected():
            self._streaks = self._count_streaks(output)[0]
        self._suspects = max(0, self._suspects - output.count)
        if self._suspects:
            self.max_records = max(1, self._suspects // 2)
        else:
            self.max_records = 2 * self.max_records if output.is_full else inf

    def rejected(self, output: Output) -> bool:
        """Narrow the search after a rejection. Return whether it has ended, because `output` cannot be divided."""
        found = output.count <= 1 or self.max_records == 1
        self._suspects, self.max_records = (0, 1) if found else (output.count, max(1, output.count // 2))
        return found

    def timed_out(self, output: Output, *, brokers_responded: bool) -> bool:
        """Count a timeout. Return whether the output belongs to one record, and has had its last attempt."""
        if not output.records or output.count > 1:
            return False
        _, entry = suspect(output)
        is_large = output.size >= _LARGE_OUTPUT
        if is_large or brokers_responded:
            self._timeouts = self._timeouts + 1 if entry is self._timed_out else 1
            self._timed_out = entry
            if self._timeouts >= (_TIMEOUTS_OF_LARGE_OUTPUT if is_large else _TIMEOUTS_OF_SMALL_OUTPUT):
                self._timed_out = None
                return True
        return False

    def is_to_blame(self, entry: RecordOutput, error: FlyqError, topic: str | None) -> bool:
        """Whether the record itself may have caused `error`. `topic` is the output topic that rejected it."""
        if isinstance(error, TOPIC_ERRORS):
            return topic not in self._written_topics
        if isinstance(error, errors.DeliveryTimeout):
            return entry.size >= _LARGE_OUTPUT
        if isinstance(error, errors.TransactionLimitReached):
            return len(entry.sends) > MAX_PARTITIONS_PER_TRANSACTION
        return isinstance(error, CONTENT_ERRORS)

    def first_of_too_many(self, output: Output) -> tuple[AssignedPartition, RecordOutput] | None:
        """If too many records in a row were rejected, return the first of them that is in `output`."""
        return self._count_streaks(output)[1] if output.rejected() else None

    def _count_streaks(self, output: Output) -> tuple[Counter[str], tuple[AssignedPartition, RecordOutput] | None]:
        streaks = self._streaks.copy()
        firsts: dict[str, tuple[AssignedPartition, RecordOutput]] = {}
        for owned, entries in output.records.items():
            assert owned.tp is not None
            topic = owned.tp.topic
            for entry in entries:
                if entry.rejection is None:
                    streaks.pop(topic, None)
                    firsts.pop(topic, None)
                    continue
                streaks[topic] += 1
                first = firsts.setdefault(topic, (owned, entry))
                if streaks[topic] >= _max_streak(entry.rejection):
                    return streaks, first
        return streaks, None


def suspect(output: Output) -> tuple[AssignedPartition, RecordOutput]:
    """Return the first record that was not rejected before, or else the first record."""
    entries = [(owned, entry) for owned, entries in output.records.items() for entry in entries]
    return next((found for found in entries if found[1].rejection is None), entries[0])


def _max_streak(error: FlyqError) -> int:
    if isinstance(error, errors.DeliveryTimeout):
        return MAX_TIMEOUT_REJECTIONS
    return MAX_TOPIC_REJECTIONS if isinstance(error, TOPIC_ERRORS) else MAX_CONTENT_REJECTIONS
