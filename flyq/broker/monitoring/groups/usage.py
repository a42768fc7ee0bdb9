"""Feeds metadata changes to the `UsageTracker` and `NewGroups`, and keeps the former's conclusions across restarts."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import Executor

import msgspec

from flyq.broker.services.context import LogContext
from flyq.groups.dropped_topics import Dropped
from flyq.groups.progress import NewGroups
from flyq.groups.usage import Retired, UsageTracker, may_be_restarting
from flyq.host.concurrency.pacing import Paced
from flyq.host.filesystem import FileSystem
from flyq.metadata.image.group_image import GroupState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import GroupsChanged, Record
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.reports.lag_rules import Usage, is_election
from flyq.storage.files.checked_file import read_checked, write_checked

_log = logging.getLogger("flyq.broker")

RETIRED_GROUPS_FILE = "retired-groups"

MAX_STOPPED = 200
_KIND = b"FQRG"
_Content = tuple[list[tuple[bytes, Usage, int]], list[tuple[bytes, str, int]]]


class RetiredGroupsFile:
    """Losing this file only brings back warnings, so its errors never stop the broker."""

    def __init__(self, fs: FileSystem, data_dir: str, threads: Executor) -> None:
        self._fs = fs
        self._path = f"{data_dir}/{RETIRED_GROUPS_FILE}"
        self._threads = threads
        self._has_failed = False
        self.retired: Retired = {}
        self.dropped: Dropped = {}

    async def load(self) -> None:
        try:
            content = await asyncio.to_thread(read_checked, self._fs, self._path, _KIND)
            groups, topics = msgspec.convert(content, _Content)
            self.retired = {group_id: (usage, active_ms) for group_id, usage, active_ms in groups}
            self.dropped = {(group_id, topic): at_ms for group_id, topic, at_ms in topics}
        except FileNotFoundError:
            pass
        except (OSError, FlyqError, msgspec.ValidationError) as error:
            _log.warning("ignoring %s: %s", self._path, error)

    async def save(self, retired: Retired, dropped: Dropped) -> None:
        if self._has_failed or retired != self.retired or dropped != self.dropped:
            self.retired, self.dropped = dict(retired), dict(dropped)
            await asyncio.get_running_loop().run_in_executor(self._threads, self._write)

    def _write(self) -> None:
        groups = [(group_id, usage.value, active_ms) for group_id, (usage, active_ms) in self.retired.items()]
        topics = [(*key, at_ms) for key, at_ms in self.dropped.items()]
        try:
            write_checked(self._fs, self._path, _KIND, [groups, topics])
            self._has_failed = False
        except OSError as error:
            if not self._has_failed:
                _log.warning("cannot write %s: %s", self._path, error)
            self._has_failed = True


class GroupUsage:
    """`stopped` has the groups that have stopped, but whose lag cannot show that, as of the last `update`."""

    def __init__(self, context: LogContext, file: RetiredGroupsFile | None = None) -> None:
        self._context = context
        self._file = file
        self._tracker = UsageTracker(context.wall_ms(), self._log_start)
        if file is not None:
            self._tracker.retired.update(file.retired)
            self._tracker.dropped.found.update(file.dropped)
        self.stopped: list[bytes] = []
        self.new_groups = NewGroups()

    def changed(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        now_ms = self._context.wall_ms()
        if records is None:
            self._tracker.reset(now_ms)
        for record in records or ():
            if isinstance(record, GroupsChanged):
                for group_id, group in record.groups:
                    old = before.groups.partitions[record.partition].groups.get(group_id) if before.groups else None
                    self._tracker.changed(group_id, old, group, now_ms)
                    self.new_groups.changed(group_id, old, group, now_ms)

    def of(self, group_id: bytes, group: GroupState, assigned: Collection[PartitionKey]) -> Mapping[int, Usage]:
        """Return a consumer group's usage of its topics, by topic id."""
        return self._tracker.usages(self._context.image(), group_id, group, assigned, self._context.wall_ms())

    async def update(self, local_topics: Iterable[str]) -> None:
        """Call this regularly, from one task."""
        async for _ in Paced(self._tracker.update(self._group, self._context.wall_ms())):
            pass
        names = [topic.encode() async for topic in Paced(local_topics) if is_election(topic)]
        recent = Paced(self._tracker.recently_stopped())
        names += [it async for it in recent if (group := self._group(it)) is not None and group.is_unused]
        self.stopped = [name async for name in Paced(names) if self._is_stopped(name)][:MAX_STOPPED]
        if self._file is not None:
            await self._file.save(self._tracker.retired, self._tracker.dropped.found)

    def _is_stopped(self, group_id: bytes) -> bool:
        group = self._group(group_id)
        return group is None or not (len(group.members) or may_be_restarting(group, self._context.wall_ms()))

    def _group(self, group_id: bytes) -> GroupState | None:
        groups = self._context.image().groups
        return None if groups is None else groups.group(group_id)

    def _log_start(self, key: PartitionKey) -> int:
        try:
            return self._context.partitions.local(PartitionId(*key)).log_start_offset
        except FlyqError:
            return 0
