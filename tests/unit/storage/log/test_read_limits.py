"""A read handles a bounded number of batches, however small they are."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from flyq.host.os_filesystem import OsFile
from flyq.model.limits import MAX_READ_BATCHES, MIB
from flyq.records.header import iter_headers
from flyq.storage.log.log import Log
from tests.unit.storage.log_helpers import batch, config, new_log, put

BATCHES = 3 * MAX_READ_BATCHES + 5


def small_batches(root: Path, records: int = 1, **settings: Any) -> Log:
    log = new_log(root, config(segment_bytes=64 * MIB, **settings))
    put(log, *(batch(records, 1) for _ in range(BATCHES)))
    return log


@pytest.mark.parametrize("records", [1, 3])
def test_reads_are_capped_and_continue_without_gaps(tmp_path: Path, records: int) -> None:
    log, offset, counts = small_batches(tmp_path, records), 0, []
    while offset < log.log_end_offset:
        result = log.read(offset, 16 * MIB, log.log_end_offset)
        assert result is not None
        bases = [header.base_offset for _, header in iter_headers(result.data)]
        assert bases == list(range(offset, result.next_offset, records))
        counts.append(len(bases))
        offset = result.next_offset
    assert counts == [MAX_READ_BATCHES] * 3 + [5]


def test_the_cap_spans_leader_epochs(tmp_path: Path) -> None:
    log = new_log(tmp_path, config(segment_bytes=64 * MIB))
    for epoch in (2, 3, 4):
        log.begin_epoch(epoch)
        put(log, *(batch(1, 1) for _ in range(MAX_READ_BATCHES - 1)), epoch=epoch)
    result = log.read(0, MIB, log.log_end_offset)
    assert result is not None and result.next_offset == MAX_READ_BATCHES


def test_a_capped_read_neither_keeps_nor_repeats_a_large_buffer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, lengths = small_batches(tmp_path), []
    put(log, batch(1, MIB // 2))
    first = log.read(0, MIB, log.log_end_offset)
    assert first is not None and len(memoryview(first.data).obj) == len(first.data)  # type: ignore[arg-type]
    pread = OsFile.pread
    monkeypatch.setattr(OsFile, "pread", lambda file, size, at: lengths.append(size) or pread(file, size, at))
    log.read(first.next_offset, MIB, log.log_end_offset)
    assert lengths == [2 * len(first.data)]


def test_a_long_search_from_an_index_entry_is_left_to_a_worker(tmp_path: Path) -> None:
    log = small_batches(tmp_path, index_interval_bytes=64 * MIB)
    assert log.read(BATCHES - 2, MIB, BATCHES, cached_only=True) is None
    result = log.read(BATCHES - 2, MIB, BATCHES)
    assert result is not None and (result.start_offset, result.next_offset) == (BATCHES - 2, BATCHES)


def test_a_backward_read_returns_the_newest_batches_up_to_the_cap(tmp_path: Path) -> None:
    found = small_batches(tmp_path).read_backwards(BATCHES, 16 * MIB, BATCHES)
    bases = [header.base_offset for _, header in iter_headers(b"".join(found))]
    assert bases == list(range(BATCHES - MAX_READ_BATCHES, BATCHES))
