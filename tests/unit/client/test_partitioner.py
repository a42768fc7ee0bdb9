"""Partitioners. The test vectors are a contract: other languages and later versions must match them."""

from __future__ import annotations

from random import Random

import pytest
from fastcrc.crc32 import iscsi
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.client.partitioner import DEFAULT_PARTITIONER, PARTITIONERS
from flyq.model.errors import InvalidConfig
from flyq.records import partitioner

VECTORS = [  # key, CRC-32C, partition of 6, partition of 1000
    (b"", 0x00000000, 0, 0),
    (b"a", 0xC1D04330, 0, 376),
    (b"123456789", 0xE3069283, 3, 755),
    (b"orders", 0x09A7C08A, 2, 746),
    (bytes(4), 0x48674BC7, 5, 159),
    (bytes(32), 0x8A9136AA, 0, 522),  # RFC 3720 B.4
    (b"\xff" * 32, 0x62A8AB43, 3, 59),  # RFC 3720 B.4
]


@pytest.mark.parametrize("name", ["sticky-key-hash", "key-hash"])
@pytest.mark.parametrize(("key", "crc", "of_6", "of_1000"), VECTORS)
def test_vectors(name: str, key: bytes, crc: int, of_6: int, of_1000: int) -> None:
    chosen = PARTITIONERS.get(name)(Random(1))
    assert iscsi(key) == crc
    assert (chosen.for_key(key, 6), chosen.for_key(key, 1000)) == (of_6, of_1000)
    assert list(chosen.for_keys([key, key], 6)) == [of_6, of_6]


def test_vectors_in_the_module_are_these() -> None:
    text = partitioner.__doc__ or ""
    for key, crc, of_6, _ in VECTORS[:4]:
        line = next(line for line in text.splitlines() if line.strip().startswith(repr(key).replace("'", '"')))
        assert line.split()[1:] == [f"0x{crc:08x}", str(of_6)]


@given(st.lists(st.binary(max_size=20), max_size=50), st.integers(1, 50))
@settings(deadline=None)
def test_bulk_and_single_agree(keys: list[bytes], count: int) -> None:
    chosen = PARTITIONERS.get(DEFAULT_PARTITIONER)(Random(1))
    assert list(chosen.for_keys(keys, count)) == [chosen.for_key(key, count) for key in keys]


def test_hash_spreads() -> None:
    chosen = PARTITIONERS.get(DEFAULT_PARTITIONER)(Random(1))
    for count in (2, 3, 6, 8, 50):
        hits = [0] * count
        for i in range(1000 * count):
            hits[chosen.for_key(b"user-%d" % i, count)] += 1
        assert 800 < min(hits) <= max(hits) < 1200


def test_sticky_switches_after_each_batch_and_visits_every_partition() -> None:
    chosen = PARTITIONERS.get("sticky-key-hash")(Random(1))
    first = chosen.for_keyless(6)
    assert {chosen.for_keyless(6) for _ in range(10)} == {first}
    seen = []
    for _ in range(6):
        seen.append(chosen.for_keyless(6))
        chosen.new_batch(6)
    assert sorted(seen) == list(range(6))


def test_sticky_survives_fewer_partitions() -> None:
    chosen = PARTITIONERS.get("sticky-key-hash")(Random(1))
    for _ in range(20):
        chosen.new_batch(100)
    assert 0 <= chosen.for_keyless(2) < 2


@pytest.mark.parametrize("name", ["round-robin", "key-hash"])
def test_keyless_records_take_turns(name: str) -> None:
    chosen = PARTITIONERS.get(name)(Random(1))
    first = chosen.for_keyless(4)
    assert [chosen.for_keyless(4) for _ in range(4)] == [(first + i) % 4 for i in (1, 2, 3, 4)]
    assert not chosen.keyless_run(4)


def test_round_robin_ignores_keys() -> None:
    chosen = PARTITIONERS.get("round-robin")(Random(1))
    first = chosen.for_key(b"same", 3)
    assert list(chosen.for_keys([b"same"] * 3, 3)) == [(first + i) % 3 for i in (1, 2, 3)]


def test_the_start_is_random_but_repeatable() -> None:
    starts = {PARTITIONERS.get("sticky-key-hash")(Random(seed)).for_keyless(100) for seed in range(50)}
    assert len(starts) > 20
    again = PARTITIONERS.get("sticky-key-hash")
    assert again(Random(3)).for_keyless(100) == again(Random(3)).for_keyless(100)


def test_an_unknown_name_suggests_the_nearest() -> None:
    with pytest.raises(InvalidConfig, match="round-robin"):
        PARTITIONERS.get("roundrobin")
    kafka = ["kafka-crc32", "kafka-fnv1a", "kafka-fnv1a-reference", "kafka-murmur2"]
    assert PARTITIONERS.names() == [*kafka, "key-hash", "round-robin", "sticky-key-hash"]
