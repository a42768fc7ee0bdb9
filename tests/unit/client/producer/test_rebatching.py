"""A batch is divided by size, or among the partitions of a recreated topic."""

from flyq.client.producer.batch import Delivery
from flyq.client.producer.rebatching import rebatch
from flyq.model.errors import RecordTooLarge
from tests.support.clients.accumulator import Rig, machine, put, topic


class Partitioner:
    def for_key(self, key, count):
        return 1

    def for_keyless(self, count):
        return 2


def test_only_records_without_an_explicit_partition_move_to_another():
    accumulator = machine()
    old, new = topic(accumulator), topic(accumulator, partitions=3)
    new.partitioner = Partitioner()
    put(accumulator, old, b"explicit", key=b"k")
    put(accumulator, old, b"keyed", key=b"k", partition=None)
    batch = put(accumulator, old, b"keyless", partition=None)
    parts = rebatch(batch, 1000, new)
    assert [(part.partition, part.values) for part in parts] == [(0, [b"explicit"]), (1, [b"keyed"]), (2, [b"keyless"])]


def test_a_batch_above_a_lowered_limit_is_sent_in_parts():
    rig = Rig(batch_size=1000, sequencer=None)
    for _ in range(4):
        batch = put(rig.acc, rig.topic, bytes(100), partition=None)
    rig.acc.take(rig.queue, 10**5, 0.0)
    assert rig.fail(RecordTooLarge("too large", {"limit": batch.size - 200})) == []
    assert [part.count for part in rig.acc.take(rig.queue, 10**5, 0.0)] == [2, 2]
    rig.acc.succeeded(rig.queue, 10)
    assert [Delivery(batch, index).result().offset for index in range(4)] == [10, 11, 12, 13]
    assert rig.acc.buffered == 0
