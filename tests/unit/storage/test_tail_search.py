"""A tail stops being reported only if the partition has committed the very same writes (F10)."""

from __future__ import annotations

import pytest

from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import TRANSACTIONAL, parse_header, seal
from flyq.records.markers import marker_batch
from flyq.records.rewriting.stored_form import rewrite
from flyq.storage import tail_search
from flyq.storage.datadir.set_aside import find_tails
from tests.support.replica.replicas import Bench


def data(value=b"v", producer=(7, 0, 0), time=1):
    return encode_batch([time], None, [value], producer=producer)


def plain(value=b"v"):
    return data(value, (-1, -1, -1))


def transactional():
    batch = data()
    seal(batch, parse_header(batch)._replace(attributes=TRANSACTIONAL), 0)
    return batch


def marker(commit=True, index=10, time=1):
    return marker_batch(7, 0, commit=commit, index=index, now_ms=time)


def appended_at(time):
    batch = data()
    return rewrite(batch, parse_header(batch), TopicConfig(message_timestamp_type="LogAppendTime"), time)


class Partition:
    """A log whose first batches were set aside, and replaced in a later leader epoch."""

    def __init__(self, tail, batches, epoch=2):
        bench = Bench(2, "os")
        self.fs, self.manager, self.log = bench.fs, bench.manager, bench.log
        self.append(tail, 1)
        self.manager.keep_tail(self.log, 0)
        self.log.truncate_to(0)
        self.append(batches, epoch)

    def append(self, batches, epoch):
        for batch in map(bytearray, batches):
            self.log.begin_epoch(epoch)
            self.log.prepare_append(len(batch), 0)
            self.log.append(batch, [(0, parse_header(batch))], epoch, 0)

    def is_reported(self, watermark=None):
        self.log.raise_high_watermark(self.log.log_end_offset if watermark is None else watermark, 2)
        self.manager.clear_redundant_tails([self.log])
        return bool(self.manager.unacknowledged_tails)


SECOND = data(b"w", (7, 0, 1))
CASES = {
    "retried": ([data(), SECOND], [plain(), data(), plain(), SECOND], False),
    "retried with the broker's time": ([appended_at(5)], [appended_at(6)], False),
    "committed": ([transactional(), marker()], [plain(), transactional(), marker(time=2)], False),
    "partly retried": ([data(), SECOND], [data()], True),
    "other records": ([data()], [data(b"w")], True),
    "other time": ([data()], [data(time=2)], True),
    "other producer": ([data()], [data(producer=(8, 0, 0))], True),
    "other producer epoch": ([data()], [data(producer=(7, 1, 0))], True),
    "other sequence": ([data()], [data(producer=(7, 0, 1))], True),
    "not idempotent": ([plain()], [plain(), plain()], True),
    "aborted": ([transactional()], [transactional(), marker(commit=False)], True),
    "open": ([transactional()], [transactional()], True),
    "other outcome": ([marker()], [marker(commit=False)], True),
    "other decision": ([marker()], [marker(index=11)], True),
}


@pytest.mark.parametrize("name", CASES)
def test_only_the_same_writes_count(name):
    tail, batches, reported = CASES[name]
    assert Partition(tail, batches).is_reported() == reported


def test_the_copy_must_be_committed_and_is_flushed():
    partition = Partition([data()], [plain(), data()])
    assert partition.is_reported(watermark=1)
    assert not partition.is_reported(watermark=2)
    partition.fs.crash()
    assert not find_tails(partition.fs, "/data")
    assert partition.fs.read_bytes(f"{partition.log.directory}/{0:020}.log").endswith(data()[21:])


def test_a_deleted_copy_is_no_proof():
    partition = Partition([data()], [data()])
    partition.log.advance_log_start(1)
    assert partition.is_reported()


def test_a_search_continues_over_several_rounds(monkeypatch):
    monkeypatch.setattr(tail_search, "STEP_BYTES", 1)
    partition = Partition([data(), SECOND], [data(), *[plain(bytes(3000))] * 30, SECOND])
    assert partition.is_reported()
    assert not partition.is_reported()


@pytest.mark.parametrize("fault", ["flipped", "short", "missing", "large"])
def test_a_tail_that_is_not_read_completely_stays_reported(fault, monkeypatch):
    partition = Partition([data(), SECOND], [data(), SECOND])
    fs = partition.fs
    path = f"{find_tails(fs, '/data')[0].path}/{0:020}.log"
    first = fs.read_bytes(path)[: len(data())]
    if fault == "flipped":
        fs.flip_bit(path, len(first) + 30)
    elif fault == "large":
        monkeypatch.setattr(tail_search, "MAX_TAIL_BATCHES", 1)
    else:
        fs.unlink(path)
        if fault == "short":
            fs.open_append(path).append([first])
    assert partition.is_reported()


def test_a_hole_stays_reported_because_it_may_have_been_a_tombstone():
    partition = Partition([], [])
    log, hole = partition.log, hole_batch(0, 0, 1)
    log.begin_epoch(1)
    log.prepare_append(len(hole), 0)
    log.append_stamped(memoryview(hole), [(0, parse_header(hole))], 0)
    partition.manager.keep_tail(log, 0)
    log.truncate_to(0)
    partition.append([plain()], 2)
    assert partition.is_reported()


def test_segments_before_a_narrowed_tail_are_not_read():
    partition = Partition([], [plain()], epoch=1)
    manager, log = partition.manager, partition.log
    log.roll()
    partition.append([data()], 1)
    path = manager.set_aside(log.identity.partition_id, 0)
    manager.narrow_report(log.identity.partition_id, 1)
    partition.fs.flip_bit(f"{path}/{0:020}.log", 30)
    partition.log = manager.create(log.identity, log.config)
    partition.append([plain(), plain(), data()], 2)
    assert not partition.is_reported()


def test_a_redundant_tail_is_reported_again_when_it_leaves_the_log():
    partition = Partition([plain()], [plain()], epoch=1)
    assert not partition.is_reported()
    partition.manager.keep_tail(partition.log, 0)
    assert partition.manager.unacknowledged_tails
