"""Which hash placed a sample of keys, and what the import concludes from that."""

from random import Random

import pytest

from flyq.kafka_import.partitioners import PartitionerMatcher, choose_partitioner
from flyq.kafka_import.plan import Action, TopicCopy
from flyq.kafka_import.report import Report
from flyq.kafka_import.state import TopicState
from flyq.model.messages.core import NewTopic
from flyq.records import key_sample
from flyq.records.builder import BatchBuilder, hole_batch
from flyq.records.header import CONTROL
from flyq.records.key_sample import KEY_HASHES, KeySample
from flyq.records.message import StoredRecord
from flyq.records.partitioner import PARTITIONERS
from tests.support.kafka.batches import changed, kafka_batch

JAVA, LIBRDKAFKA, SARAMA, REFERENCE, NATIVE = KEY_HASHES
KEYS = [b"key %d" % number for number in range(100)]


def batch(keys, codec="none", **fields):
    return kafka_batch([StoredRecord(n, 1, key, b"value", ()) for n, key in enumerate(keys)], codec, **fields)


def sampled(count, *producers, keys=KEYS):
    """Each producer is a partitioner's name, or that and the partition count of its time."""
    sample, random, partitions = KeySample(count), Random(1), {}
    for producer in producers:
        name, known = (producer, count) if isinstance(producer, str) else producer
        partitioner = PARTITIONERS.get(name)(random)
        for key in random.sample(keys, len(keys)):
            partitions.setdefault(partitioner.for_key(key, known), []).append(key)
    for partition, placed in partitions.items():
        sample.add(partition, batch(placed))
    return sample


@pytest.mark.parametrize("count", [2, 3, 12])
@pytest.mark.parametrize("name", KEY_HASHES)
def test_one_hash(count, name):
    sample = sampled(count, name, name)
    expected = SARAMA if (name, count) == (REFERENCE, 2) else name  # the same function
    assert (choose_partitioner(sample, ""), sample.split()) == ((expected, ""), (0, ()))


@pytest.mark.parametrize("count", [2, 3, 12])
@pytest.mark.parametrize("names", [(JAVA, NATIVE), (LIBRDKAFKA, NATIVE), (JAVA, LIBRDKAFKA), (SARAMA, NATIVE)])
def test_two_hashes(count, names):
    sample = sampled(count, *names)
    assert sample.split()[1] == names and not sample.may_be_chance(names)
    name, doubt = choose_partitioner(sample, "earlier")
    assert name == "earlier" and doubt.startswith("no known hash matches all 100")


@pytest.mark.parametrize("names", [(SARAMA, REFERENCE), (JAVA, LIBRDKAFKA, NATIVE), tuple(KEY_HASHES)])
def test_related_and_many_hashes(names):
    assert sampled(12, *names).split()[1] == names


@pytest.mark.parametrize("count", [2, 3, 4, 12])
def test_keys_that_are_split_for_other_reasons(count):
    added = [((name, before), name) for name in (JAVA, SARAMA, NATIVE) for before in (count - 1, count // 2)]
    for producers in ("round-robin", "round-robin"), *added:
        split, hashes = sampled(count, *producers).split()
        assert split and not hashes


@pytest.mark.parametrize("count", [2, 3, 12])
def test_a_few_keys_in_explicit_partitions_prove_nothing(count):
    random, matches = Random(1), []
    for number in range(100):
        sample = KeySample(count)
        for key in random.sample(KEYS, 1 + number % 3):
            for partition in random.sample(range(count), 2):
                sample.add(partition, batch([key]))
        if hashes := sample.split()[1]:
            matches.append(sample.may_be_chance(hashes))
    assert matches and all(matches)


@pytest.mark.parametrize("name", [JAVA, SARAMA])
async def test_the_import_looks_past_offsets_without_records(name):
    """Each partition ends with an aborted transaction."""

    class Copies:
        async def read_batches(self, copy, offset, max_bytes):
            keys = [key for key in KEYS if KEY_HASHES[name](key) % 2 == copy.tp.partition]
            return memoryview(batch(keys) * (offset < len(keys)) + hole_batch(len(keys), copy.end - 1, 0))

    topic = TopicCopy(NewTopic("t", 2), "", Action.CREATE, TopicState("t", 0), None, {})
    for copy in topic.partitions:
        copy.end = 10_000
    await PartitionerMatcher(Copies(), report := Report()).choose(topic)
    assert topic.state.partitioner == name and not report.warnings


def test_too_few_keys_to_decide():
    key = next(key for key in KEYS if [hash_key(key) % 2 for hash_key in KEY_HASHES.values()] == [0, 0, 1, 1, 1])
    sample = sampled(2, JAVA, keys=[key])
    assert choose_partitioner(sample, "") == ("", f"{JAVA} and {LIBRDKAFKA} all match the 1 sampled key(s)")
    assert choose_partitioner(sample, JAVA) == choose_partitioner(KeySample(2), JAVA) == (JAVA, "")


def test_only_the_latest_real_keys_count(monkeypatch):
    monkeypatch.setattr(key_sample, "_RECORDS_PER_PARTITION", 5)
    sample, native = KeySample(2), BatchBuilder()
    native.append(b"native", b"", None, 1)
    data = batch([b"old"]) + batch([b"older", b"a", None], "gzip") + batch([b"", b"b"]) + native.build()
    sample.add(0, data + hole_batch(9, 9, 0) + batch([b"marker"], attributes=CONTROL))
    assert (len(sample), sample.skipped) == (3, False)


def test_large_and_invalid_batches_are_skipped(monkeypatch):
    monkeypatch.setattr(key_sample, "MEDIUM_BODY_BYTES", 100)
    for data in batch(KEYS, "gzip"), changed(batch(KEYS), b"not records"):
        sample = KeySample(2)
        sample.add(0, data)
        assert choose_partitioner(sample, "") == ("", "its latest batches are too large to sample, or invalid")
