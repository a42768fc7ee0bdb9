"""The results of records that share a batch."""

from __future__ import annotations

import pytest

from flyq.cli.common.progress import Progress
from flyq.cli.produce.block_sender import Block, BlockSender
from flyq.cli.produce.outcome import Outcome
from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.results import RecordLocations
from flyq.model.errors import InvalidRecord
from flyq.records.message import Message


def add(batch: Batch) -> Delivery:
    batch.add(None, b"", b"", 0, False)
    return Delivery(batch, len(batch.values) - 1)


class TwoBatches:
    """A producer that puts odd values into partition 1, and even values into partition 0."""

    buffered_bytes = 0

    def __init__(self) -> None:
        self.batches = [Batch("t", partition, 0, 0) for partition in (0, 1)]

    async def send(self, topic, value, **options):
        return add(self.batches[int(value) % 2])

    async def flush(self):
        pass

    def _append_many(self, topic, records, part, partition):
        batches = [self.batches[int(record.value) % 2] for record in records[part]]
        return RecordLocations(batches, [add(batch)._index for batch in batches])


async def load(named_partitions=None):
    """Send records 1 to 6, from lines 10 to 60."""
    producer, outcome = TwoBatches(), Outcome(Progress("produced", enabled=False))
    block = Block([Message(b"%d" % n, b"key") for n in range(1, 7)], range(10, 70, 10), named_partitions or {})
    assert await BlockSender(producer, "t", outcome).send(block)
    return outcome, *producer.batches


@pytest.mark.parametrize(("first", "last"), [(7, 9), (-1, -1)])
async def test_the_first_unconfirmed_line(capsys, first, last):
    outcome, even, odd = await load()
    odd.finish(first, None)
    outcome.note_where_to_continue()
    assert capsys.readouterr().err.endswith("from line 20 (record 2), which repeats at least 2 record(s)\n")
    even.finish(first, None)
    outcome.note_where_to_continue()
    assert capsys.readouterr().err == "flyq: 6 record(s) were written; continue after line 60 (record 6)\n"
    assert outcome.partitions == {0: [first, last, 3], 1: [first, last, 3]}


async def test_each_record_of_a_failed_batch_is_reported(capsys):
    _, even, _ = await load()
    even.finish(-1, InvalidRecord("no"))
    assert capsys.readouterr().err == "".join(f"flyq: error: record {n}: no\n" for n in (2, 4, 6))


async def test_the_parts_of_a_split_batch_have_their_own_results(capsys):
    outcome, even, odd = await load()
    good, bad = Batch("t", 0, 0, 0), Batch("t", 0, 0, 0)
    even.replace_with([good, bad], [add(good), add(bad), add(good)])
    odd.finish(0, None)
    good.finish(0, None)
    bad.finish(-1, InvalidRecord("no"))
    outcome.note_where_to_continue()
    assert "continue from line 40 (record 4)" in capsys.readouterr().err
    assert (outcome.produced, outcome.failed, outcome.partitions[0]) == (5, 1, [0, 1, 2])


async def test_a_key_that_moves_inside_a_batch(capsys):
    outcome, even, _ = await load({1: 0, 3: 5, 5: 5})
    even.finish(0, None)
    assert "record 4 came from partition 5 and went to 0" in capsys.readouterr().err and outcome.produced == 3
