"""Converts between a worker's jobs and the offset ranges of share messages. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter

from flyq.client.group.membership.member import PartitionKey
from flyq.client.queue.locked_jobs import LockedJob, Outcome
from flyq.client.records import ConsumerRecord
from flyq.model.errors import CorruptBatch
from flyq.model.messages.share import Acknowledgement, Acquired

_ORDER = attrgetter("job.token", "job.record.offset")


def jobs_of(key: PartitionKey, acquired: Sequence[Acquired], records: Iterable[ConsumerRecord]) -> list[LockedJob]:
    """Pair each lock with its record. Raises `CorruptBatch` if a record is missing."""
    by_offset = {record.offset: record for record in records}
    try:
        return [
            LockedJob(key, by_offset[offset], run.count, run.token, run.suspect, run.alone)
            for run in acquired
            for offset in range(run.first, run.last + 1)
        ]
    except KeyError as error:
        raise CorruptBatch(f"the broker locked offset {error}, but did not send its record") from None


def merge(outcomes: Iterable[Outcome]) -> list[Acknowledgement]:
    """Return the fewest acknowledgements for the outcomes of one partition."""
    runs: list[list[int]] = []
    previous = None
    for outcome in sorted(outcomes, key=_ORDER):
        offset, fields = outcome.job.record.offset, (outcome.action, outcome.job.token, outcome.delay_ms)
        if fields == previous and offset <= runs[-1][1] + 1:
            runs[-1][1] = offset
        else:
            runs.append([offset, offset, *fields])
            previous = fields
    return [Acknowledgement(*run) for run in runs]


def split_refused(outcomes: list[Outcome], refused: list[tuple[int, int, int]]) -> tuple[list[Outcome], list[Outcome]]:
    """Return the outcomes that applied, and those whose locks had ended."""
    if not refused:
        return outcomes, []
    locks = {(offset, token) for first, last, token in refused for offset in range(first, last + 1)}
    applied: list[Outcome] = []
    lost: list[Outcome] = []
    for outcome in outcomes:
        (lost if (outcome.job.record.offset, outcome.job.token) in locks else applied).append(outcome)
    return applied, lost
