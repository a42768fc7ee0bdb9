"""Fills and compacts a log."""

from __future__ import annotations

from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.storage.compaction.cleaner import CompactionPass
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log

IDENTITY = PartitionIdentity("c1", 5, "t", 0)
CONFIG = TopicConfig(segment_bytes=4096, cleanup_policy="compact", delete_retention_ms=1000)
DIRECTORY = "/data/t-0"
NOW = 1_700_000_000_000


def append(log: Log, key: bytes | None, value: bytes | None, pid: int = -1, first: int = 0) -> None:
    batch = encode_batch([NOW], [key], [value], producer=(pid, 0, first) if pid >= 0 else (-1, -1, -1))
    log.begin_epoch(1)
    if not log.ready_to_append(len(batch), NOW):
        log.prepare_append(len(batch), NOW)
    log.append(batch, [(0, parse_header(batch))], 1, NOW)


def fill(log: Log, rounds: int = 100, keys: int = 4) -> None:
    for number in range(rounds):
        append(log, b"k%d" % (number % keys), b"%d" % number + bytes(200))
    log.roll()
    log.high_watermark = log.log_end_offset


def begin(log: Log, now_ms: int = NOW, pace: object = None, keep_free: int = 0) -> CompactionPass:
    view = log.compaction.view(now_ms)
    return log.compaction.begin_pass(
        len(view.segments), now_ms, budget=10**6, salt=bytes(16), pace=pace or (lambda size: None),  # type: ignore[arg-type]
        keep_free=keep_free,
    )  # fmt: skip


def compact(log: Log, now_ms: int = NOW) -> CompactionPass:
    done = begin(log, now_ms)
    done.build_key_map()
    for prepared in done.rewrite():
        assert log.swap(prepared)
    log.compaction.save_progress(done, now_ms)
    return done
