"""`checkpoint_application DIRECTORY COUNT [TRUNCATE_TO]`: open a log, print its state, add transactions and crash.

Transaction N has one record, at offset 2N, with the value `LEADER_EPOCH:N`. Its marker follows it.
"""

import json
import os
import signal
import sys

from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.records.builder import encode_batch
from flyq.records.header import TRANSACTIONAL, iter_headers, parse_header, seal
from flyq.records.markers import marker_batch
from flyq.records.reader import decode_records
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log import log as log_module
from flyq.storage.log import transactions
from flyq.storage.log.log import Log
from flyq.storage.manager import LogManager, TopicConfig  # whose own module differs between releases

IDENTITY = PartitionIdentity("cluster", 1, "t", 0)
NOW = 1_700_000_000_000


def committed(log: Log) -> list[str]:
    return [
        record.value.decode()
        for chunk in log.stream_from_offset(0)
        for at, header in iter_headers(chunk)
        if not log.is_aborted(header)
        for record in decode_records(chunk[at : at + header.size], header)
    ]


def write(log: Log, count: int) -> None:
    """Commit every third transaction. The leader epoch decides which, so that stale files give wrong results."""
    epoch = max(log.leader_epochs.latest, 0) + 1
    log.begin_epoch(epoch)
    for _ in range(count):
        number = log.log_end_offset // 2
        data = encode_batch([NOW], None, [b"%d:%d" % (epoch, number)], producer=(7, 0, number))
        header = parse_header(data)
        seal(data, header._replace(attributes=header.attributes | TRANSACTIONAL), header.codec)
        data += marker_batch(7, 0, commit=number % 3 == epoch % 3, index=1, now_ms=NOW)
        log.prepare_append(len(data), NOW)
        log.append(data, list(iter_headers(data)), epoch, NOW)
        if number % 10 == 9:
            log.mark_flushed(log.sync())
            log.high_watermark = log.log_end_offset
            if hasattr(log, "prepare_checkpoint") and log.prepare_checkpoint():
                log.checkpoint()
    log.sync()


if __name__ == "__main__":
    snapshots = sys.modules.get("flyq.storage.log.producer_state", log_module)  # releases have it in `log`
    snapshots.SNAPSHOT_BATCHES, transactions.RANGES_PER_FILE = 10, 8
    logs = LogManager(OsFileSystem(), sys.argv[1], IDENTITY.cluster_id, SystemClock(), FileCache())
    tracker = logs.lock()
    report = logs.open_logs({IDENTITY.partition_id: ("t", TopicConfig())})
    assert not report.damaged, report.damaged
    log = report.logs.get(IDENTITY.partition_id) or logs.create(IDENTITY, TopicConfig())
    log.high_watermark = log.log_end_offset
    state = {"lossy": bool(tracker.lossy.partitions), "values": committed(log), "producers": log.active_producers()}
    print(json.dumps(state), flush=True)
    if sys.argv[3:]:
        log.truncate_to(int(sys.argv[3]), below_high_watermark=True)
    write(log, int(sys.argv[2]))
    os.kill(os.getpid(), signal.SIGKILL)
