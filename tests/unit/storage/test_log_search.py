"""Backward reads, timestamp lookups and streaming, across segments, holes and batches larger than one read."""

from __future__ import annotations

import random
from typing import Any

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import CorruptLog
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import computed_crc, parse_header
from flyq.storage.log.log import Log
from flyq.storage.segment.scan import LAST_OFFSET_DELTA
from tests.unit.storage.log_helpers import NOW, batch, check_dense, config, fill, new_log, put, reopen

FAR = 1 << 60
FS = OsFileSystem()
SUFFIXES = (".index", ".timeindex")


@pytest.fixture(params=["sparse-bytes", "per-batch", "one-entry"])
def log(request: pytest.FixtureRequest, tmp_path: Any) -> Log:
    """Batches of many sizes, a hole and a compacted batch among them."""
    settings = {
        "sparse-bytes": config(segment_bytes=9000),
        "per-batch": config(segment_bytes=9000, index_strategy="per-batch"),
        "one-entry": config(segment_bytes=9000, index_interval_bytes=1 << 30),
    }[request.param]
    log = new_log(tmp_path, settings)
    rng = random.Random(5)
    for i in range(120):
        if i % 30 == 17:
            hole = hole_batch(log.log_end_offset, log.log_end_offset + rng.randrange(50), 1)
            log.append_stamped(hole, [(0, parse_header(hole))], NOW)
        elif i % 30 == 23:
            start = log.log_end_offset
            thin = encode_batch(
                [NOW + start, NOW + start + 3], None, [b"a", b"b"],
                base_offset=start, leader_epoch=1, offset_deltas=[2, 5], last_offset_delta=9,
            )  # fmt: skip
            log.append_stamped(thin, [(0, parse_header(thin))], NOW)
        else:
            put(log, batch(rng.randrange(1, 5), rng.choice([10, 100, 900]), NOW + log.log_end_offset))
    assert len(log.segments) > 3
    return log


def bases(log: Log) -> list[int]:
    found = []
    offset = log.log_start_offset
    while offset < log.log_end_offset:
        result = log.read(offset, 1, FAR)
        assert result is not None
        found.append(result.start_offset)
        offset = result.next_offset
    return found


@pytest.mark.parametrize("chunk", [1, 300, 2000, 1 << 20])
def test_backwards_is_forwards_reversed(log: Log, chunk: int) -> None:
    forward = bases(log)
    assert [fields[0] for _, fields in log.backwards(chunk_bytes=chunk)] == forward[::-1]
    for limit in (1, forward[5], forward[5] + 1, forward[-1], FAR):
        expected = [base for base in reversed(forward) if base < limit]
        assert [fields[0] for _, fields in log.backwards(limit, chunk)] == expected
    for data, fields in log.backwards(chunk_bytes=chunk):
        assert parse_header(data) == fields


@pytest.mark.parametrize("size", [1, 500, 5000, 10**7])
def test_whole_batches_before_an_offset(log: Log, size: int) -> None:
    whole = [(fields[0], fields[0] + fields[LAST_OFFSET_DELTA] + 1, bytes(data)) for data, fields in log.backwards()][
        ::-1
    ]
    watermark = whole[-3][1]
    for before in (whole[0][1], whole[20][0] + 1, whole[50][0], watermark):
        found = [bytes(data) for data in log.read_backwards(before, size, watermark)]
        wanted = [data for base, end, data in whole if base < before and end <= watermark]
        assert found and found == wanted[-len(found) :]
        assert len(found) == 1 or sum(map(len, found)) <= size
        assert len(found) == len(wanted) or sum(map(len, found)) + len(wanted[-len(found) - 1]) > size
    assert log.read_backwards(log.log_start_offset, size, watermark) == []


def test_backwards_stops_at_the_log_start(log: Log) -> None:
    forward = bases(log)
    log.advance_log_start(forward[40] + 1)
    assert [fields[0] for _, fields in log.backwards(chunk_bytes=500)][-1] == forward[40]


def test_backwards_meets_damage(tmp_path: Any) -> None:
    log = new_log(tmp_path, config(segment_bytes=1 << 20))
    fill(log, 30)
    with open(f"{log.directory}/{0:020d}.log", "r+b") as file:
        file.seek(109 * 20 + 80)
        file.write(b"#")
    with pytest.raises(CorruptLog):
        list(log.backwards())


def test_every_offset_is_found_after_reopening(log: Log) -> None:
    again = reopen(log, clean=True)
    forward = bases(again)
    for offset in range(again.log_end_offset):
        found = again.read(offset, 1, FAR)
        assert found is not None
        assert found.start_offset == max(base for base in forward if base <= offset)


def test_stream_ends_where_requested(log: Log) -> None:
    forward = bases(log)
    pieces = list(log.stream_from_offset(forward[3], up_to=forward[50], chunk_bytes=700))
    assert parse_header(pieces[0]).base_offset == forward[3]
    assert sum(len(piece) for piece in pieces) == sum(
        len(data) for data, fields in log.backwards(forward[50]) if fields[0] >= forward[3]
    )
    assert list(log.stream_from_offset(log.log_end_offset)) == []


def test_timestamps_find_the_first_record(tmp_path: Any) -> None:
    log = new_log(tmp_path)
    rng = random.Random(3)
    times: list[int] = []
    for _ in range(150):
        stamps = [NOW + rng.randrange(1000) for _ in range(rng.randrange(1, 4))]
        put(log, encode_batch(stamps, None, [b"v" * 30] * len(stamps)))
        times += stamps
    for reopened in (False, True):
        each = reopen(log, clean=True) if reopened else log
        for wanted in range(NOW - 5, NOW + 1005, 13):
            expected = next(((i, t) for i, t in enumerate(times) if t >= wanted), None)
            assert each.offset_for_timestamp(wanted, FAR) == expected
    each.advance_log_start(100)
    for wanted in range(NOW, NOW + 1000, 13):
        expected = next(((i, t) for i, t in enumerate(times[:200]) if t >= wanted and i >= 100), None)
        assert each.offset_for_timestamp(wanted, 200) == expected


def test_a_body_that_cannot_be_decoded_is_found_by_its_header(tmp_path: Any) -> None:
    log = new_log(tmp_path)
    fill(log, 3)
    broken = batch(1, 40, NOW + 500)
    broken[70:80] = b"\xff" * 10
    broken[17:21] = computed_crc(broken, 0, len(broken)).to_bytes(4, "big")
    put(log, broken)
    assert log.offset_for_timestamp(NOW + 400, FAR) == (3, NOW + 500)


def test_the_strategy_is_changed_online(tmp_path: Any) -> None:
    log = new_log(tmp_path)
    fill(log, 200)
    before = log.describe()
    assert before.stale_segments == 0 and before.records == 200
    assert before.entries_per_1000_records < 500
    sparse = before.segments[0]
    assert sparse.index_tag == "sparse-bytes:256" and not sparse.stale
    log.apply_config(config(index_strategy="per-batch"))
    assert log.stale_segments() == len(log.segments) - 1
    fill(log, 100)
    check_dense(log)
    rounds = 1
    while log.reindex_step():
        check_dense(log)
        rounds += 1
    assert rounds > 3
    log.roll()
    log.reindex_step(9)
    after = log.describe()
    assert after.stale_segments == 0
    assert [segment.index_entries for segment in after.segments] == [
        segment.next_offset - segment.base_offset for segment in after.segments
    ]
    assert after.entries_per_1000_records == pytest.approx(1000)
    assert after.entries_per_mib > before.entries_per_mib
    check_dense(reopen(log))


def test_the_same_log_gives_the_same_index(tmp_path: Any) -> None:
    """Rebuilt by reindexing twice: byte for byte what was written while appending."""
    log = new_log(tmp_path)
    fill(log, 200)
    names = [f"{log.directory}/{info.base_offset:020d}{suffix}" for info in log.segments[:-1] for suffix in SUFFIXES]
    first = [FS.read_bytes(name) for name in names]
    for settings in (config(index_strategy="per-batch"), config()):
        log.apply_config(settings)
        assert not log.reindex_step(100)
    assert [FS.read_bytes(name) for name in names] == first
