"""Every large write is flushed in slices (S15)."""

from __future__ import annotations

import errno

import pytest

from flyq.host import bulk_writes
from flyq.host.bulk_writes import MAX_SLICE_BYTES, MIN_SLICE_BYTES, SliceSize
from flyq.host.filesystem import write_durably, write_new
from flyq.model.limits import GIB, KIB, MIB
from flyq.records.builder import encode_batch
from flyq.secondary.blocks import blocks_of_part
from flyq.secondary.file_writer import PartSummary, write_index
from tests.support.storage.index_files import part_of
from tests.support.storage.journaled_logs import PARTITIONS, JournaledLogs
from tests.support.storage.sim_filesystem import SimFileSystem
from tests.unit.storage.log_helpers import NOW, put

SLICE = 4 * KIB


def flush_times(total, bytes_per_second, latency, size=None):
    size, times = size or SliceSize(), []
    while total > 0:
        total -= size.bytes
        times.append(latency + size.bytes / bytes_per_second)
        size.flushed(times[-1])
    return times


@pytest.mark.parametrize("bytes_per_second", [MIB, 10 * MIB, 100 * MIB, GIB])
@pytest.mark.parametrize("latency", [0.001, 0.02, 0.4])
def test_a_slice_delays_other_flushes_only_briefly(bytes_per_second, latency):
    assert max(flush_times(GIB, bytes_per_second, latency)) <= latency + 2 * MIN_SLICE_BYTES / bytes_per_second + 0.05


@pytest.mark.parametrize("latency", [0.001, 0.4])
def test_a_fast_disk_needs_few_flushes_whatever_its_latency(latency):
    assert len(flush_times(GIB, GIB, latency)) <= GIB // MAX_SLICE_BYTES + 5


def test_slices_shrink_at_once_when_the_disk_slows_down():
    size = SliceSize()
    flush_times(GIB, GIB, 0.001, size)
    first, *rest = flush_times(100 * MIB, 10 * MIB, 0.001, size)
    assert first < 1 and max(rest) < 0.1


def write_file(broker, log):
    write_durably(broker.fs, "/data/snapshot", [bytes(1000), bytes(100 * KIB), b"", bytes(SLICE)])


def compact(broker, log):
    log.roll()
    log.high_watermark = log.log_end_offset
    cleaner = log.compaction.begin_pass(1, NOW, budget=10**5, salt=bytes(16), pace=id, keep_free=0)
    cleaner.build_key_map()
    list(cleaner.rewrite())


def index(broker, log):
    part = part_of([(number, [b"%9d" % number]) for number in range(9000)], 0, 9000)
    summary = PartSummary("field", 0, 9000, 1, 9000, 9000, 0)
    write_index(broker.fs, "/data/index", summary, blocks_of_part(part, id), id, wall_ms=NOW, elapsed_ms=int)


def set_aside(broker, log):
    broker.manager.keep_tail(log, 0)


@pytest.mark.parametrize("work", [write_file, compact, index, set_aside])
def test_no_flush_exceeds_a_slice(work, monkeypatch):
    monkeypatch.setattr(bulk_writes, "MIN_SLICE_BYTES", SLICE)
    monkeypatch.setattr(bulk_writes, "MAX_SLICE_BYTES", SLICE)
    broker, flushed = JournaledLogs(fs := SimFileSystem(1)), []
    log = broker.create(PARTITIONS[0])
    put(log, *(encode_batch([NOW], [b"%d" % (number % 40)], [bytes(KIB)]) for number in range(50)))
    log.mark_flushed(log.sync())
    sizes = {path: len(data) for path, data in fs.all_files().items()}

    def record(kind, path):
        if kind == "sync":
            before, sizes[path] = sizes.get(path, 0), fs.file_size(path)
            flushed.append(sizes[path] - before)

    fs.on_operation = record
    work(broker, log)
    assert max(flushed) == SLICE and flushed.count(SLICE) >= 5


def test_a_failed_flush_of_a_slice_fails_the_write():
    fs = SimFileSystem(1)
    fs.fail("sync")
    with pytest.raises(OSError, match="/file") as failure:
        write_new(fs, "/file", bytes(MIN_SLICE_BYTES + 1))
    assert failure.value.errno == errno.EIO and fs.file_size("/file") == MIN_SLICE_BYTES
