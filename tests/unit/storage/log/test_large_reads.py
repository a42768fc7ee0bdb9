"""A read of large batches copies only what it returns, and still verifies all of it (S5)."""

from __future__ import annotations

import errno
import os
import random
from pathlib import Path
from unittest.mock import Mock

import pytest

from flyq.host.os_filesystem import OsFile
from flyq.model.errors import CorruptLog
from flyq.model.limits import KIB, MAX_BATCH_BYTES, MIB
from flyq.records.header import HEADER_SIZE, PREFIX_SIZE
from flyq.storage.files.log_types import ReadResult
from flyq.storage.log import reader
from flyq.storage.log.log import Log
from tests.support.storage.counted_reads import count_reads
from tests.unit.storage.log_helpers import batch, config, marker, new_log, put, transactional

LARGE = bytes(batch(1, 100 * KIB))
SIZE = len(LARGE)


@pytest.fixture
def copied(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    return count_reads(monkeypatch)


@pytest.fixture
def log(tmp_path: Path) -> Log:
    log = new_log(tmp_path, config(segment_bytes=64 * MIB))
    put(log, *[bytearray(LARGE)] * 6)
    return log


def replay(log: Log, max_bytes: int, *, cached_only: bool = True, up_to: int = 2**62) -> list[bytes]:
    offset, reads = 0, []
    while offset < min(up_to, log.log_end_offset):
        result = log.read(offset, max_bytes, up_to, cached_only=cached_only) or log.read(offset, max_bytes, up_to)
        reads.append(bytes(result.data))
        offset = result.next_offset
    return reads


def read_from_index_entry(log: Log, request: tuple[int, int, int]) -> ReadResult:
    log._reader.clear_position_cache()
    return log.read(*request)


def overwrite(log: Log, position: int, data: bytes) -> None:
    with open(f"{log.directory}/{0:020}.log", "r+b") as file:
        os.pwrite(file.fileno(), data, position)


@pytest.mark.parametrize("cached_only", [True, False])
@pytest.mark.parametrize(("max_bytes", "count"), [(SIZE - 1, 1), (SIZE, 1), (2 * SIZE - 1, 1), (SIZE * 7 // 2, 3)])
def test_only_the_returned_batches_are_copied(log, copied, max_bytes, count, cached_only) -> None:
    assert [len(data) for data in replay(log, max_bytes, cached_only=cached_only)] == [count * SIZE] * (6 // count)
    assert [size for size in copied if size != HEADER_SIZE] == [count * SIZE] * (6 // count)


def test_batches_above_the_high_watermark_are_not_copied(log, copied) -> None:
    assert [len(data) for data in replay(log, MIB, up_to=2)] == [2 * SIZE]
    assert sum(copied) < 2 * SIZE + KIB


def test_markers_between_large_batches_cause_no_second_copy(tmp_path, copied) -> None:
    log = new_log(tmp_path, config(segment_bytes=64 * MIB))
    for number in range(4):
        put(log, transactional(1, bytes(2 * SIZE), sequence=number), marker(1, commit=True))
    for offset in (6, 5, 2, 0):  # each starts at an index entry, which the marker before a large batch has
        copied.clear()
        result = log.read(offset, SIZE, 8)
        assert result.next_offset == offset + 1 and sum(copied) < len(result.data) + KIB


def test_an_oversized_batch_is_copied_once_from_the_disk(log, copied, monkeypatch) -> None:
    monkeypatch.setattr(OsFile, "pread_cached", lambda *_: None)
    assert log.large_batch_size(0) == 0 and not copied
    assert len(replay(log, SIZE - 1)) == 6
    assert copied == [HEADER_SIZE, SIZE] * 6


def test_small_batches_cost_one_more_header(tmp_path, copied) -> None:
    log = new_log(tmp_path, config(segment_bytes=64 * MIB))
    put(log, *[batch(1, 10 * KIB)] * 30)
    offset = log.read(0, KIB, 30).next_offset
    copied.clear()
    log.read(offset, SIZE, 30)
    assert copied == [HEADER_SIZE, SIZE]


@pytest.mark.parametrize("seed", range(3))
def test_the_results_are_those_of_plain_reads(tmp_path, copied, monkeypatch, seed) -> None:
    rng = random.Random(seed)
    log = new_log(tmp_path, config(segment_bytes=MIB, index_interval_bytes=rng.choice([256, 4 * SIZE])))
    for _ in range(25):
        put(log, rng.choice([batch(1), batch(3, SIZE // 2), bytearray(LARGE), marker(1, commit=True)]))
    end = log.log_end_offset
    requests = [(offset, rng.randrange(5 * SIZE), rng.randint(offset, end)) for offset in [*range(end)] * 2]
    results = [read_from_index_entry(log, request) for request in requests]
    monkeypatch.setattr(reader, "exact_read_size", lambda *_: 0)
    for request, result in zip(requests, results, strict=True):
        plain = read_from_index_entry(log, request)
        assert (bytes(result.data), *result[1:]) == (bytes(plain.data), *plain[1:])


LENGTHS = [-1, 0, 10, 200, SIZE - 13, SIZE - 11, 2 * SIZE - PREFIX_SIZE, 5 * SIZE, MAX_BATCH_BYTES, 2**31 - 1]


@pytest.mark.parametrize("max_bytes", [SIZE - 1, SIZE * 7 // 2, 64 * MIB])
@pytest.mark.parametrize("length", LENGTHS)
def test_a_damaged_length_hides_no_earlier_batch_and_is_reported(log, copied, length, max_bytes) -> None:
    intact = replay(log, 1)
    overwrite(log, 2 * SIZE + 8, length.to_bytes(4, signed=True))
    assert b"".join(replay(log, max_bytes, up_to=2)) == b"".join(intact[:2])
    assert bytes(log.read(1, max_bytes, 6).data) == intact[1]
    assert log.large_batch_size(2) in (0, length + PREFIX_SIZE) and log.large_batch_size(2) <= 4 * SIZE
    with pytest.raises(CorruptLog) as raised:
        log.read(2, max_bytes, 6, cached_only=True)
    assert raised.value.details["offset"] == 2 and max(copied) <= 6 * SIZE


@pytest.mark.parametrize("position", [7, 15, HEADER_SIZE, SIZE - 1], ids=["offset", "epoch", "first", "last"])
def test_a_batch_with_a_valid_length_is_still_verified(log, copied, position) -> None:
    overwrite(log, SIZE + position, b"\x7f")
    assert log.read(0, MIB, 6).next_offset == 1
    with pytest.raises(CorruptLog):
        log.read(1, SIZE - 1, 6)


def test_the_size_of_a_large_batch_needs_only_its_header(log, copied, monkeypatch) -> None:
    put(log, batch(1), batch(2, SIZE))
    assert [log.large_batch_size(offset) for offset in range(6)] == [SIZE] * 6
    assert [log.large_batch_size(offset) for offset in (-1, 6, 8, 9, 10)] == [0] * 5
    assert log.large_batch_size(log.read(6, 1, 9).next_offset) == len(batch(2, SIZE))  # it has no index entry
    assert max(copied[:6]) == HEADER_SIZE
    monkeypatch.setattr(OsFile, "pread_cached", Mock(side_effect=OSError(errno.EIO, "failed")))
    assert log.large_batch_size(0) == 0
    with pytest.raises(CorruptLog):
        log.read(0, MIB, 6, cached_only=True)
