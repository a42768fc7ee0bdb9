"""Collects waiting dead letters from record batches, and groups them by name and error. No I/O."""

from __future__ import annotations

import codecs
import heapq
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from operator import attrgetter
from typing import Any, NamedTuple

from flyq.gateway.rest.browsing import decoded_fields
from flyq.gateway.rest.decoding import Decoding
from flyq.host.filesystem import Buffer
from flyq.model.dead_letters import FailureHeaders, Settled
from flyq.model.limits import MAX_GROUP_ID, MIB
from flyq.model.names import group_text
from flyq.model.queues.job_names import job_name
from flyq.model.reports.group_lag import age_seconds
from flyq.records.decoding.slices import open_slices
from flyq.records.header import check_batch, iter_headers
from flyq.records.message import StoredRecord

MAX_ERROR_TYPES = 50
_MAX_MESSAGES = 10
"""The messages of one name and error type that are counted separately."""
_WORD = re.compile(r"\w+(?:[.:-]\w+)*")
_MAX_GROUPS = 10
_MAX_TEXT = 250
_DECODED_BYTES = 8 * MIB


class ListedLetter(NamedTuple):
    """A letter with shortened texts. Letters sort by time."""

    timestamp: int
    partition: int
    offset: int
    key: str | None
    source_topic: str | None
    group: str | None
    attempts: int | None
    error_type: str | None
    error: str | None
    name: str | None
    decoded: dict[str, Any] | None = None

    @classmethod
    def of(cls, partition: int, record: StoredRecord, decoding: Decoding | None) -> ListedLetter:
        failure = FailureHeaders.of(record.headers)
        return cls(
            record.timestamp,
            partition,
            record.offset,
            None if record.key is None else _key_text(record.key),
            failure.source_topic and failure.source_topic[:_MAX_TEXT],
            group_text(failure.group[:MAX_GROUP_ID]) if failure.group else None,
            failure.attempts,
            failure.error_type,
            failure.error and _shortened(failure.error),
            job_name(record.headers),
            None if decoding is None else decoded_fields(record, ("key",), _MAX_TEXT, decoding),
        )

    @property
    def message(self) -> str:
        """The error after its type, with `#` for each word that has a digit, such as an ID."""
        return _pattern((self.error or "").partition(":")[2].strip())

    def row(self, now_ms: int) -> dict[str, Any]:
        """Return the letter's JSON fields."""
        fields = self._asdict() | {"age_seconds": age_seconds(self.timestamp, now_ms)}
        if not self.decoded:
            del fields["decoded"]
        return fields


@lru_cache(1024)
def _pattern(message: str) -> str:
    return _WORD.sub(lambda word: "#" if any(map(str.isdigit, word[0])) else word[0], message)


def _shortened(text: str) -> str:
    return text if len(text) <= _MAX_TEXT else f"{text[: _MAX_TEXT - 1]}\u2026"


def _key_text(key: bytes) -> str:
    """Return the start of a key as text or, if it is not UTF-8, in hexadecimal."""
    start = key[: 4 * (_MAX_TEXT + 1)]  # more characters than are kept
    try:
        return _shortened(codecs.getincrementaldecoder("utf-8")().decode(start, final=len(start) == len(key)))
    except UnicodeDecodeError:
        return _shortened(start.hex(" "))


class Wanted(NamedTuple):
    """The waiting letters whose error contains `text`."""

    settled: Settled
    text: str = ""

    def matches(self, record: StoredRecord) -> bool:
        if not self.settled.is_waiting(record.offset, record.timestamp):
            return False
        return not self.text or self.text in (FailureHeaders.of(record.headers).error or "")


def newest_waiting(
    data: Buffer, partition: int, offsets: range, wanted: Wanted, limit: int, decoding: Decoding | None
) -> tuple[list[ListedLetter], int]:
    """Return up to `limit` of the last waiting letters in `offsets`, and the offset below which to continue.

    Call this function through `run_decoding`. Raises `CorruptBatch`.
    """
    letters: list[ListedLetter] = []
    end, decoded = offsets.stop, 0
    for position, _ in reversed(list(iter_headers(data))):
        header = check_batch(data, position, len(data) - position)
        if header.record_count:
            with open_slices(memoryview(data)[position : position + header.size], header) as slices:
                records: Iterable[StoredRecord] = (
                    r for r in slices.records() if r.offset in offsets and wanted.matches(r)
                )
                if decoding is not None:
                    records = decoding.ahead_of(records, ("key",))
                listed = (ListedLetter.of(partition, record, decoding) for record in records)
                letters += reversed(deque(listed, limit - len(letters)))
                decoded += slices.size
        if len(letters) == limit:
            return letters, letters[-1].offset
        end = min(end, header.base_offset)
        if header.record_count:
            end = wanted.settled.waiting_end(end, header.max_timestamp)
        if decoded >= _DECODED_BYTES or end < header.base_offset:
            break
    return letters, end


def summarize(letters: Sequence[ListedLetter], now_ms: int) -> dict[str, Any]:
    """Return the most frequent failures."""
    errors = _grouped(letters, ("error_type",))
    failures = _grouped(letters, ("name", "error_type"))
    return {
        "waiting": len(letters),
        "error_types": len(errors),
        "errors": [key | _counts(found, now_ms) for key, found in errors[:MAX_ERROR_TYPES]],
        "failure_types": len(failures),
        "failures": [
            key | _counts(found, now_ms) | {"messages": _messages(found, now_ms)}
            for key, found in failures[:MAX_ERROR_TYPES]
        ],
    }


def _messages(letters: Sequence[ListedLetter], now_ms: int) -> list[dict[str, Any]]:
    """Count the letters of each message. If there are many, the rare ones share a row whose `message` is None."""
    groups = _grouped(letters, ("message",))
    own = groups if len(groups) <= _MAX_MESSAGES else [it for it in groups[:_MAX_MESSAGES] if len(it[1]) > 1]
    rows = [key | _counts(found, now_ms) for key, found in own]
    if others := [letter for _, found in groups[len(own) :] for letter in found]:
        rows.append({"message": None} | _counts(others, now_ms))
    return rows


def first_page(
    letters: Iterable[ListedLetter], unread: Mapping[int, int], limit: int
) -> tuple[list[ListedLetter], dict[int, int]]:
    """Return the newest letters, and for each partition that may have more, the offset below which they are.

    `letters` are in descending order within each partition, and `unread` has the offsets at which their scan ended.
    """
    by_partition: dict[int, list[ListedLetter]] = defaultdict(list)
    for letter in letters:
        by_partition[letter.partition].append(letter)
    newest_first = heapq.merge(*by_partition.values(), key=attrgetter("timestamp", "partition"), reverse=True)
    page = list(islice(newest_first, limit))
    listed = Counter(letter.partition for letter in page)
    ends = {it: found[listed[it]].offset + 1 for it, found in by_partition.items() if listed[it] < len(found)}
    return page, {**unread, **ends}


def _grouped(letters: Iterable[ListedLetter], fields: Sequence[str]) -> list[tuple[dict[str, str], list[ListedLetter]]]:
    """Return each combination of the fields' values with its letters, the most frequent first."""
    groups: dict[tuple[str, ...], list[ListedLetter]] = defaultdict(list)
    for letter in letters:
        groups[tuple(getattr(letter, field) or "" for field in fields)].append(letter)
    ordered = sorted(groups.items(), key=lambda item: (-len(item[1]), item[0]))
    return [(dict(zip(fields, values, strict=True)), found) for values, found in ordered]


def _counts(letters: Sequence[ListedLetter], now_ms: int) -> dict[str, Any]:
    groups = Counter(letter.group for letter in letters if letter.group)
    return {
        "waiting": len(letters),
        "groups": sorted(group for group, _ in groups.most_common(_MAX_GROUPS)),
        **({"groups_left_out": len(groups) - _MAX_GROUPS} if len(groups) > _MAX_GROUPS else {}),
        "latest_error": max(letters).error,
        "newest_seconds": age_seconds(max(letters).timestamp, now_ms),
        "oldest_seconds": age_seconds(min(letters).timestamp, now_ms),
    }
