"""The Kafka partitioners choose the same partitions as Kafka's clients."""

from __future__ import annotations

from random import Random

import confluent_kafka
import pytest
from aiokafka.partitioner import DefaultPartitioner
from hypothesis import given
from hypothesis import strategies as st

from flyq.records.partitioner import PARTITIONERS, murmur2


@given(st.binary(max_size=40))
def test_murmur2_matches_aiokafka(key: bytes) -> None:
    assert murmur2(key) == DefaultPartitioner()(key, range(2**31), [])


@pytest.mark.parametrize(
    ("name", "oracle"),
    [
        ("kafka-murmur2", confluent_kafka.murmur2),
        ("kafka-crc32", confluent_kafka.consistent),
        ("kafka-fnv1a", confluent_kafka.fnv1a),
    ],
)
@pytest.mark.parametrize("count", [1, 6, 1009])
def test_partitions_match_librdkafka(name: str, oracle, count: int) -> None:
    random = Random(1)
    keys = [random.randbytes(size) for size in range(100)]
    partitioner = PARTITIONERS.get(name)(random)
    expected = [oracle(key, count) for key in keys]
    assert partitioner.for_keys(keys, count) == [partitioner.for_key(key, count) for key in keys] == expected


@pytest.mark.parametrize(
    ("key", "default", "reference"),
    [(b"", 457, 239), (b"a", 38, 658), (b"orders", 122, 122), (b"\xff\x80\0", 599, 599), (b"1468509572224", 696, 0)],
)
def test_partitions_match_sarama(key: bytes, default: int, reference: int) -> None:
    """Sarama 1.45.2 and kafka-go 0.4.51 chose these among 1,009. The last key has the lowest signed hash."""
    found = [PARTITIONERS.get(name)(Random()).for_key(key, 1009) for name in ("kafka-fnv1a", "kafka-fnv1a-reference")]
    assert found == [default, reference]
