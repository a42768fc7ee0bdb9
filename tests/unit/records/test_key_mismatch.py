"""A write is warned if another hash than its own has placed a topic's keys."""

import pytest

from flyq.records.key_mismatch import hash_of, mismatch_warning
from flyq.records.key_sample import KeySample
from flyq.records.partitioner import DEFAULT_PARTITIONER, KAFKA_FNV1A_REFERENCE, KAFKA_MURMUR2
from tests.support.storage.placed_keys import placed_keys


def sample_of(partitioner, keys=60):
    sample = KeySample(3)
    for partition, batch in enumerate(placed_keys(partitioner, partitions=3, keys=keys)):
        sample.add(partition, batch)
    return sample


@pytest.mark.parametrize(
    ("partitioner", "expected"),
    [
        ("", DEFAULT_PARTITIONER),
        ("key-hash", DEFAULT_PARTITIONER),
        ("kafka-crc32", "kafka-crc32"),
        ("round-robin", None),
    ],
)
def test_the_hash_of_a_partitioner(partitioner, expected):
    assert hash_of(partitioner) == expected


@pytest.mark.parametrize("partitioner", ["kafka-crc32", "round-robin"])
def test_no_warning_for_the_same_hash_or_an_unknown_one(partitioner):
    assert mismatch_warning(sample_of("kafka-crc32"), "t", partitioner) is None


def test_the_warning_names_both_hashes_and_the_fix():
    warning = mismatch_warning(sample_of("kafka-crc32"), "t", "")
    assert f"that kafka-crc32 chooses, but this write uses {DEFAULT_PARTITIONER}," in warning
    assert warning.endswith("earlier value; run flyq admin configs alter t -c partitioner=kafka-crc32")


def test_an_option_for_one_write_is_advised_first():
    assert "; pass --partitioner kafka-crc32, or run" in mismatch_warning(
        sample_of("kafka-crc32"), "t", "", "--partitioner"
    )


def test_few_keys_may_match_by_chance():
    assert "by chance" in mismatch_warning(sample_of("kafka-crc32", keys=6), "t", "")


def test_keys_that_no_hash_explains_give_no_warning():
    sample = KeySample(3)
    for partition, batch in enumerate(placed_keys("kafka-crc32", partitions=3)):
        sample.add((partition + 1) % 3, batch)
    assert sample.other_hash(KAFKA_MURMUR2) is None


@pytest.mark.parametrize(
    ("other", "own_keys", "other_keys", "is_named"),
    [(DEFAULT_PARTITIONER, 60, 20, False), (DEFAULT_PARTITIONER, 20, 60, True), ("kafka-crc32", 60, 20, True)],
)
def test_the_default_hash_is_named_only_if_it_has_placed_more_keys(other, own_keys, other_keys, is_named):
    sample = sample_of(KAFKA_MURMUR2, own_keys)
    sample.merge(sample_of(other, other_keys))
    found = sample.other_hash(KAFKA_MURMUR2)
    assert (found and found.name) == (other if is_named else None)


def test_both_forms_of_fnv1a_are_one_hash_with_two_partitions():
    sample = KeySample(2)
    for partition, batch in enumerate(placed_keys(KAFKA_FNV1A_REFERENCE, partitions=2)):
        sample.add(partition, batch)
    assert sample.other_hash(KAFKA_FNV1A_REFERENCE) is None
