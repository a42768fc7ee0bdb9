"""The job of a client process, which fills an input topic, copies it to an output topic and verifies the copy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from bench.headline.meter import Job
from bench.headline.records import Record
from bench.transactions.plan import BULK_ACTIONS, COPY_ONE_KEY, HANDLE, QUEUE, SILENT_WORKER, WAIT
from bench.transactions.records import KEYS, distinct_records, input_records


class CopyJob(Job, frozen=True):
    """`topic` is the input, and gets `records` records. Each of the `workers` copies it in its own group."""

    output: str
    workers: int = 1

    @property
    def groups(self) -> list[str]:
        """The workers' group IDs, which are also their transactional IDs."""
        return [f"{self.output}-{number}" for number in range(self.workers)]

    @property
    def input(self) -> list[Record]:
        if self.action == WAIT:  # a frequent key would limit the group's rate
            return distinct_records(self.records, self.shape)
        return input_records(self.records, self.shape, 1 if self.action == COPY_ONE_KEY else KEYS)

    @property
    def sends(self) -> bool:
        """False if the client only reads the input."""
        return self.action not in (HANDLE, WAIT) and self.client != SILENT_WORKER

    @property
    def is_queue(self) -> bool:
        return QUEUE in (self.action, self.client)


def verify_copy(job: CopyJob, counts: list[int], offsets: list[int], output: Iterable[Record]) -> None:
    """Raise `RuntimeError` unless each worker committed the records that it counted, and each was written once."""
    if counts != offsets:
        raise RuntimeError(f"the workers counted {counts} records, but committed {offsets}")
    if job.action in BULK_ACTIONS and set(counts) != {job.records}:
        raise RuntimeError(f"the workers counted {counts} of {job.records} records")
    copied = counts if job.sends else []
    expected = Counter((k, v, *headers) for count in copied for k, v, headers in job.input[:count])
    found = Counter((key, value, *headers) for key, value, headers in output)
    if dict(found) != dict(expected):  # comparing counters is much slower
        raise RuntimeError(f"{(expected - found).total()} records are missing and {(found - expected).total()} extra")
