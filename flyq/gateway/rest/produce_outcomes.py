"""Collects the outcome of each record of a produce request, and decides which records are sent again. No I/O."""

from __future__ import annotations

from collections import Counter, deque
from itertools import islice
from typing import Any, NamedTuple

from flyq.gateway.responses import error_body, status_of
from flyq.gateway.rest.produce_input import InputRecord, PartitionWrite, encode_batches
from flyq.model.errors import FlyqError, KeyRequired, error_from_code, may_be_written
from flyq.model.messages import core as m
from flyq.model.refusals import OTHERS, is_content_refusal, message_without_position, parts_to_resend, refused_records
from flyq.records.header import iter_headers

_POSITION_DETAILS = ("record", "records", "timestamps", OTHERS)
"""These count within a batch, whereas the client knows only the positions in its request."""
_MAX_TIMESTAMPS_PER_ROW = 100
"""Every record's error repeats the list, so a response would otherwise grow with the square of their number."""


class _Part(NamedTuple):
    """Records to send as one batch, by their positions in the request, and how often they were refused."""

    positions: list[int]
    refusals: int


class ProduceOutcomes:
    """With `records`, the valid records of a refused write are sent again. Otherwise they fail with it."""

    def __init__(self, topic: m.TopicInfo, records: list[InputRecord] | None) -> None:
        self._topic, self._records = topic, records
        self._rows: dict[int, dict[str, Any]] = {}
        self._errors: list[FlyqError] = []
        self._waiting: dict[int, deque[_Part]] = {}
        self._refusals: dict[int, int] = {}
        """By partition, the `refusals` of the part in flight."""

    def add(self, write: PartitionWrite, result: m.ProduceResult) -> None:
        if not result.error:
            # All batches of one write have the same log append time.
            append_time = {"timestamp": result.append_times[0]} if result.append_times else {}
            for offset, position in enumerate(write.positions, result.base_offset):
                self._rows[position] = {
                    "partition": write.partition,
                    "offset": offset,
                    "outcome": "written",
                    **append_time,
                }
            return
        error = error_from_code(result.error, result.message, result.details)
        if not is_content_refusal(error):
            self._fail(write.partition, write.positions, error, may_be_written(error))
            # Later records must not overtake those that the client may send again.
            for part in self._waiting.pop(write.partition, ()):
                self._fail(write.partition, part.positions, error)
        elif self._records is None:
            self._fail_whole(write, error)
        else:
            parts = self._separate(write, error)
            self._waiting.setdefault(write.partition, deque()).extendleft(reversed(parts))

    @property
    def has_waiting(self) -> bool:
        return any(self._waiting.values())

    def next_writes(self) -> list[PartitionWrite]:
        """Encode the first waiting part of each partition."""
        assert self._records is not None
        writes = []
        for partition, parts in self._waiting.items():
            if parts:
                positions, self._refusals[partition] = parts.popleft()
                batches = encode_batches(self._records, positions, self._topic.max_message_bytes)
                writes.append(PartitionWrite(partition, positions, batches))
        return writes

    def _fail_whole(self, write: PartitionWrite, error: FlyqError) -> None:
        # Only `KeyRequired` says which of several batches was refused.
        is_located = isinstance(error, KeyRequired) or len(list(iter_headers(write.batches))) == 1
        refused = self._refused(write, error) if is_located else []
        positions = [write.positions[index] for index, _ in refused]
        # Clients read these details from the response's error, or from that of any record of the partition.
        located: dict[str, Any] = {"record": positions[0], "timestamps": positions} if positions else {}
        shared = _without_positions(error) | {key: value for key, value in located.items() if key in error.details}
        cause = message_without_position(error, f"record {positions[0]}" if positions else "a record")
        self._errors.append(type(error)(cause, shared))
        listed = positions[:_MAX_TIMESTAMPS_PER_ROW]
        details = shared | {"timestamps": listed} if "timestamps" in shared else shared
        message = f"{cause}; the other records for partition {write.partition} were not written either"
        self._fail(write.partition, write.positions, type(error)(message, details))
        for position, (_, reason) in zip(positions, refused, strict=True):
            self._fail_record(write.partition, position, reason, listed)

    def _separate(self, write: PartitionWrite, error: FlyqError) -> list[_Part]:
        """Fail the records that the error names, and return the others."""
        counts = [header.record_count for _, header in iter_headers(write.batches)]
        if len(counts) > 1:
            positions = iter(write.positions)
            return [_Part(list(islice(positions, count)), 0) for count in counts]
        refusals = self._refusals.get(write.partition, 0)
        refused = self._refused(write, error)
        for index, reason in refused:
            self._fail_record(write.partition, write.positions[index], reason, [write.positions[index]])
        parts = parts_to_resend(len(write.positions), [index for index, _ in refused], refusals)
        return [_Part([write.positions[index] for index in part], refusals + 1) for part in parts]

    def _refused(self, write: PartitionWrite, error: FlyqError) -> list[tuple[int, FlyqError]]:
        """Return the index in the write and the reason of each record that the error names, in order."""
        return sorted(refused_records(error, self._topic.name, len(write.positions)).items())

    def _fail_record(self, partition: int, position: int, reason: FlyqError, timestamps: list[int]) -> None:
        """Give a refused record an error of its own. `timestamps` replaces the reason's list, if it has one."""
        details = _without_positions(reason) | {"record": position}
        if "timestamps" in reason.details:
            details["timestamps"] = timestamps
        message = message_without_position(reason, f"record {position}")
        self._fail(partition, [position], type(reason)(message, details))

    def _fail(self, partition: int, positions: list[int], error: FlyqError, is_unknown: bool = False) -> None:
        self._errors.append(error)
        outcome = "unknown" if is_unknown else "not written"
        row = {"partition": partition, "offset": None, "outcome": outcome, **error_body(error)}
        self._rows.update(dict.fromkeys(positions, row))

    def response(self, warning: str | None) -> tuple[dict[str, Any], int]:
        """Return the body and status of the response, once every record has an outcome."""
        rows = self._rows
        body = {"topic": self._topic.name, "records": [rows[position] for position in range(len(rows))]}
        if warning is not None:
            body["warning"] = warning
        if not self._errors:
            return body, 200
        # Prefer a non-retriable error as the reported cause.
        cause = min(self._errors, key=lambda error: error.retriable)
        counts = Counter(row["outcome"] for row in rows.values())
        if counts["not written"] == len(rows):
            return error_body(cause) | body, status_of(cause)
        # Report a partial or uncertain write as 409. HTTP clients treat 207 as success, and many retry after a 5xx,
        # which would duplicate records.
        message = f"{counts['written']} of {len(rows)} records were written, and {counts['unknown']} more may have been"
        summary = error_body(cause)["error"] | {"message": f"{message}: {cause.message}", "retriable": False}
        return {"error": summary} | body, 409


def _without_positions(error: FlyqError) -> dict[str, Any]:
    return {key: value for key, value in error.details.items() if key not in _POSITION_DETAILS}
