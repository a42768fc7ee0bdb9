"""Runs one `Follower` after another, and publishes the entries of each once they are known to be complete."""

from __future__ import annotations

import asyncio
import copy
import weakref
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any

from flyq.client.cluster.cluster import Cluster
from flyq.client.consumer.consumer import Consumer
from flyq.client.settings import ConsumerSettings
from flyq.client.table.changes import Backlog, differences
from flyq.client.table.entries import Entries, KeysMayRepeat
from flyq.client.table.follower import Follower, ReloadNeeded
from flyq.client.table.lookups import Published
from flyq.client.table.progress import Progress
from flyq.client.table.settings import TableSettings
from flyq.codecs import SchemaCodec
from flyq.host.clock import boot_time
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import (
    ClientClosed,
    ClientForked,
    CorruptBatch,
    FlyqError,
    LogTruncated,
    OffsetOutOfRange,
    TableStale,
    TableTooLarge,
    UnknownTopicId,
    UnsupportedCodec,
    UsageError,
)
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_DECOMPRESSED_BYTES, MIB

_CHECK_SECONDS = 2.0
_TRUSTED_SECONDS = 2.0
"""The longest that `Published.trust` lasts, if the system's clock is set back meanwhile."""
_MAX_FIRST_LOADS = 10
_MAX_PAUSE_SECONDS = 10.0
_CONSUMER = ConsumerSettings(
    auto_offset_reset="none",
    max_decompressed_bytes=MAX_DECOMPRESSED_BYTES,
    prefetch_bytes=4 * MIB,
    max_poll_records=2_000,
)


class Loader:
    """Any thread may use `age` and `checked_values`.

    Attributes:
        current_at: The published values reflect every write before this `boot_time`.
        follower: The follower that updates them, or None during a reload.
        failure: Why the table has stopped.
    """

    def __init__(self, cluster: Cluster, settings: TableSettings) -> None:
        self._cluster, self._settings = cluster, settings
        self.published = Published(has_byte_keys=settings.key_deserializer is None)
        self.current_at = -inf
        self.follower: Follower | None = None
        self.failure: FlyqError | None = None
        self._trouble = ""
        self._task: asyncio.Task[None] | None = None
        self._backlogs: weakref.WeakSet[Backlog] = weakref.WeakSet()
        self._changed, self._check_wanted = asyncio.Event(), asyncio.Event()
        # Each version of a key's schema gives the key other bytes, and so another partition.
        self._compares_partitions = isinstance(settings.key_deserializer, SchemaCodec)

    async def start(self) -> None:
        self._cluster.check_open()
        if self._task is not None or isinstance(self.failure, ClientClosed):
            raise UsageError("the table was already started or closed")
        self.failure = None
        task = self._task = self._cluster.own(start_loop("flyq-table", self._run, on_failure=self.stop))
        task.add_done_callback(self._on_task_done)
        try:
            await self.wait(lambda: self.published.values is not None and not self._is_stale, inf)
        except BaseException:
            self.stop(self.failure or UsageError("loading the table was interrupted; start it again"))
            raise

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if task is self._task:
            self.stop(ClientClosed("the client is closed"))

    def stop(self, failure: FlyqError) -> None:
        self.failure, self.published.values, self.follower = failure, None, None
        if (task := self._task) is not None:
            self._task = None
            task.cancel()
        self._notify()

    # -- reading ------------------------------------------------------------------------------------------

    @property
    def age(self) -> float:
        return boot_time() - self.current_at

    @property
    def _is_stale(self) -> bool:
        return self.age > self._settings.max_age_seconds

    def check_running(self) -> None:
        if self.published.is_inherited():
            raise ClientForked("an asyncio table is not updated in a forked child; create it after the fork")
        if self.failure is not None:
            raise copy.copy(self.failure) from self.failure.__cause__
        if self._task is None:
            raise UsageError("the table is not started; use it in `async with`, or await start()")

    def _require_values(self) -> dict[Any, Any]:
        values = self.published.values
        self.check_running()
        if values is None:
            raise UsageError("the table is still loading; await its start()")
        return values

    def checked_values(self) -> dict[Any, Any]:
        values = self._require_values()
        if self._is_stale:
            raise self.stale_error()
        if self.age + _TRUSTED_SECONDS < self._settings.max_age_seconds:
            self.published.trust()
        return values

    def stale_error(self) -> TableStale:
        follower, limit_ms = self.follower, self._settings.max_age_seconds * 1000
        message = f"the table of topic {self._settings.topic} is {self.age:.1f} s old (max_age_ms={limit_ms:.0f})"
        if cause := self._trouble or self._cluster.last_error or (follower and follower.delay):
            return TableStale(f"{message}: {cause}")
        return TableStale(f"{message}: the brokers are slow, or its event loop was blocked")

    def progress(self, tp: TopicPartition) -> Progress | None:
        """Return None if the follower's offsets may not be those of the current log."""
        if (follower := self.follower) is None or not follower.is_current_topic or tp in follower.interrupted:
            return None
        return follower.progress.get(tp)

    def subscribe(self) -> Backlog:
        """Return a backlog that gets the changes until it is garbage collected."""
        self._cluster.check_loop()
        self._require_values()
        self._notify()  # so that it gets no earlier change
        self._backlogs.add(backlog := Backlog())
        self._notify()
        return backlog

    def check_soon(self) -> None:
        self.check_running()
        self._cluster.check_loop()
        self._check_wanted.set()

    async def wait(self, is_done: Callable[[], bool], seconds: float) -> bool:
        """Return False if the time is up first. Raises if the table stops."""
        self._cluster.check_loop()
        with suppress(TimeoutError):
            async with asyncio.timeout(None if seconds == inf else seconds):
                while not is_done():
                    self.check_running()
                    await self._changed.wait()
                return True
        return False

    def _notify(self) -> None:
        if (follower := self.follower) is not None:
            for backlog in self._backlogs if follower.changes else ():
                backlog.add(follower.changes or ())
            follower.changes = [] if self._backlogs else None
        self._changed.set()
        self._changed.clear()

    # -- loading ------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        failures = 0
        while True:
            began = boot_time()
            try:
                await self._load_and_follow()
            except KeysMayRepeat:
                self._compares_partitions = True
                continue
            except (ReloadNeeded, FlyqError) as error:
                failures = 0 if self.current_at >= began else failures + 1
                if not self._may_reload(error, failures):
                    return
            # A load that keeps failing must not occupy the brokers all the time.
            if failures:
                spent = min(boot_time() - began, _MAX_PAUSE_SECONDS)
                await asyncio.sleep(max(self._cluster.backoff.delay(failures), spent))

    def _may_reload(self, error: ReloadNeeded | FlyqError, failures: int) -> bool:
        """Report an error, and stop the table if loading it again would not help."""
        is_overtaken = isinstance(error, ReloadNeeded | LogTruncated | OffsetOutOfRange | UnknownTopicId)
        if isinstance(error, TableTooLarge):
            # Comparing partitions needs the tombstones, and only a reload forgets those that have expired.
            is_final = bool(failures) or not self._compares_partitions
        else:
            is_final = self.published.values is None and (not is_overtaken or failures >= _MAX_FIRST_LOADS)
        # A consumer's advice is to seek or skip, which the application cannot do.
        has_advice = is_overtaken or isinstance(error, CorruptBatch | UnsupportedCodec)
        cause = str(error).partition(";")[0] if has_advice else str(error)
        if is_final:
            self._report(cause, quiet=self.published.values is None)
            if isinstance(error, ReloadNeeded):
                error = OffsetOutOfRange()
            self.stop(type(error)(f"cannot load the table: {cause}", error.details) if has_advice else error)
        elif self.published.values is not None:
            message = f"reloading the table of topic {self._settings.topic}: {cause}"
            self._cluster.events.emit("table_reloading", message, quiet=failures > 1, topic=self._settings.topic)
            self._trouble = f"it is being reloaded: {cause}"
        return not is_final

    def _report(self, message: str, *, quiet: bool) -> None:
        self._cluster.events.emit("table_trouble", message, quiet=quiet, topic=self._settings.topic)

    async def _load_and_follow(self) -> None:
        async with Consumer(self._cluster, _CONSUMER) as consumer:
            follower = Follower(consumer, self._settings, self._notify)
            tasks: list[asyncio.Task[None]] = []
            try:
                await follower.load(compares_partitions=self._compares_partitions)
                tasks.append(self._cluster.spawn(follower.follow(), "flyq-table-follow"))
                tasks.append(self._cluster.spawn(self._check_repeatedly(follower), "flyq-table-check"))
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                done.pop().result()
            finally:
                for task in tasks:
                    task.cancel()
                self._notify()
                self.follower = None
                follower.entries = Entries()  # an error's traceback may keep the follower in memory

    async def _check_repeatedly(self, follower: Follower) -> None:
        interval = min(_CHECK_SECONDS, self._settings.max_age_seconds / 4)
        while True:
            self._check_wanted.clear()
            began = boot_time()
            try:
                is_confirmed = await follower.check()
            except FlyqError as error:
                if self.follower is not follower:
                    raise
                message = f"cannot confirm that the table of topic {self._settings.topic} is current: {error.message}"
                self._report(message, quiet=bool(self._trouble))
                self._trouble, is_confirmed = error.message, False
            if not is_confirmed:
                await asyncio.sleep(interval / 4)
                continue
            if self._task is not None:
                self._publish(follower, began)
            with suppress(TimeoutError):
                async with asyncio.timeout(began + interval - boot_time()):
                    await self._check_wanted.wait()

    def _publish(self, follower: Follower, current_at: float) -> None:
        old, new = self.published.values, follower.entries.values
        if old is not None and old is not new and self._backlogs:
            follower.changes = list(differences(old, new))
        self.published.values, self.follower = new, follower
        self.current_at, self._trouble = current_at, ""
        self._notify()
