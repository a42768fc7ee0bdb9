"""A `LogManager` and its `FlushRouter` on a simulated disk, with the test in place of the threads and the loop."""

from __future__ import annotations

from collections import deque
from functools import partial

from flyq.model.errors import LogClosed
from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.journal.file import MIN_JOURNAL_BYTES
from flyq.storage.journal.router import FlushRouter
from flyq.storage.log.log import Log
from flyq.storage.manager import LogManager
from tests.support.clock import ManualClock

JOURNAL = "/data/append-journal"
PARTITIONS = tuple(PartitionId(1, number) for number in range(3))
CONFIG = TopicConfig(cleanup_policy="compact", index_interval_bytes=256)


class JournaledLogs:
    """One incarnation. `jobs` wait for a flusher thread, and `calls` for the event loop."""

    def __init__(self, fs, open_files: int = 512) -> None:
        self.fs, self.clock = fs, ManualClock()
        self.jobs, self.calls = [], deque()
        self.manager = LogManager(fs, "/data", "c1", self.clock, FileCache(open_files))
        self.manager.lock()
        self.report = self.manager.open_logs(dict.fromkeys(PARTITIONS, ("t", CONFIG)), threads=1)
        self.lossy = self.manager.incarnation_tracker.lossy.partitions
        self.logs = self.manager.logs
        self.router = FlushRouter(self, self.manager.journal, MIN_JOURNAL_BYTES, self.clock, self._call, self._call)

    def create(self, partition: PartitionId) -> Log:
        log = self.manager.create(PartitionIdentity("c1", partition.topic_id, "t", partition.partition, 1_000), CONFIG)
        log.begin_epoch(1)
        return log

    def submit(self, flushable, callback) -> None:
        """See `Flusher.submit`."""
        self.jobs.append((flushable, callback))

    def _call(self, *call) -> None:
        self.calls.append(partial(*call))

    def run_job(self, index: int = 0) -> None:
        flushable, callback = self.jobs.pop(index)
        try:
            end = flushable.sync()
        except LogClosed:
            return
        callback(end)

    def run_calls(self) -> None:
        while self.calls:
            self.calls.popleft()()

    def run_all(self) -> None:
        self.run_calls()
        while self.jobs:
            self.run_job()
            self.run_calls()
