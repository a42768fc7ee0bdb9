"""The job of a client process, which fills an input topic, copies it to an output topic and verifies the copy."""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Iterable

from bench.headline.meter import Job
from bench.headline.records import CHUNK, Record, make_chunks
from bench.transactions.plan import COPY_FEW_KEYS, FEW_KEYS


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
        return input_records(self.records, FEW_KEYS if self.action == COPY_FEW_KEYS else None)


@functools.cache
def input_records(count: int, keys: int | None = None) -> list[Record]:
    """Return the standard records. With `keys`, they use only that many keys, in turn."""
    records = list(itertools.chain(*make_chunks("standard", min(count // CHUNK + 1, 100))))
    if keys is not None:
        records = [(records[number % keys][0], value, headers) for number, (_, value, headers) in enumerate(records)]
    return list(itertools.islice(itertools.cycle(records), count))


def verify_copy(job: CopyJob, counts: list[int], offsets: list[int], output: Iterable[Record]) -> None:
    """Raise `RuntimeError` unless each worker committed the records that it counted, and each was written once."""
    if counts != offsets:
        raise RuntimeError(f"the workers counted {counts} records, but committed {offsets}")
    expected = Counter((k, v, *headers) for count in counts for k, v, headers in job.input[:count])
    found = Counter((key, value, *headers) for key, value, headers in output)
    if dict(found) != dict(expected):  # comparing counters is much slower
        raise RuntimeError(f"{(expected - found).total()} records are missing and {(found - expected).total()} extra")
