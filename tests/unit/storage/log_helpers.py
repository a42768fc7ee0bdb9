"""Helpers shared by the log tests."""

from __future__ import annotations

from typing import Any

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.header import TRANSACTIONAL, iter_headers, parse_header, seal
from flyq.records.markers import marker_batch
from flyq.records.reader import read_records
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import AppendResult, RecoveryPoint
from flyq.storage.log.log import Log
from tests.support.clock import ManualClock

IDENTITY = PartitionIdentity("cluster", 7, "orders", 0)
NOW = 1_700_000_000_000


def config(**fields: Any) -> TopicConfig:
    return TopicConfig(**({"segment_bytes": 4096, "index_interval_bytes": 256} | fields))


def new_log(root: Any, settings: TopicConfig | None = None, epoch: int = 1) -> Log:
    log = Log.create(OsFileSystem(), f"{root}/orders-0", IDENTITY, settings or config(), ManualClock(NOW))
    if epoch:
        log.begin_epoch(epoch)
    return log


def reopen(log: Log, *, clean: bool = False, point: RecoveryPoint | None = None, **kw: Any) -> Log:
    """Open the same directory again, as after a kill, or after a clean stop."""
    if clean:
        log.close(True)
        point = log.recovery_point
    return Log.open(
        OsFileSystem(), log.directory, IDENTITY, kw.pop("settings", log.config), ManualClock(NOW),
        recovery=point or RecoveryPoint(), **kw,
    )  # fmt: skip


def batch(count: int = 1, size: int = 40, timestamp: int = NOW, text: bytes = b"v") -> bytearray:
    """`count` records with values of `size` bytes; timestamps rise by one."""
    values: list[bytes | None] = [(text + b"-%d-" % i).ljust(size, b".") for i in range(count)]
    return encode_batch([timestamp + i for i in range(count)], None, values)


def transactional(producer_id: int, value: bytes, *, epoch: int = 0, sequence: int = 0, time: int = NOW) -> bytearray:
    """A transactional batch of one record, always with the same key."""
    data = encode_batch([time], [b"key"], [value], producer=(producer_id, epoch, sequence))
    header = parse_header(data)
    seal(data, header._replace(attributes=header.attributes | TRANSACTIONAL), header.codec)
    return data


def marker(producer_id: int, *, commit: bool) -> bytearray:
    return marker_batch(producer_id, 0, commit=commit, index=9, now_ms=NOW + 5)


def put(log: Log, *batches: bytearray, now_ms: int = NOW, epoch: int | None = None) -> AppendResult:
    data = bytearray(b"".join(batches))
    found = list(iter_headers(data))
    if not log.ready_to_append(len(data), now_ms):
        log.prepare_append(len(data), now_ms)
    assert log.ready_to_append(len(data), now_ms)
    return log.append(data, found, log.leader_epochs.latest if epoch is None else epoch, now_ms)


def fill(log: Log, count: int, size: int = 40, start_time: int = NOW) -> None:
    """`count` batches of one record whose value names its offset."""
    for i in range(count):
        put(log, batch(1, size, start_time + i * 10, b"o%d" % log.log_end_offset))


def everything(log: Log, start: int | None = None) -> list[tuple[int, bytes | None]]:
    """(offset, value) of all records, read forward."""
    first = log.log_start_offset if start is None else start
    found = [record for piece in log.stream_from_offset(first) for record in read_records(piece)]
    return [(record.offset, record.value) for record in found if record.offset >= first]


def check_dense(log: Log) -> None:
    """Every offset from start to end can be read, in order, with the value `fill` gave it."""
    records = everything(log)
    assert [offset for offset, _ in records] == list(range(log.log_start_offset, log.log_end_offset))
    for offset, value in records:
        assert value is not None and value.startswith(b"o%d-" % offset)
