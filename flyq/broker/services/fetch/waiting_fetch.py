"""Decides when a fetch reads and when it responds. `ReadPass` does the reading.

With too few records, a fetch sleeps until a partition changes or its time is up. It keeps only their size meanwhile,
and reads them again for the response. While slow clients exhaust the response memory, responses carry no records.
"""

from __future__ import annotations

import asyncio
from typing import Any

from flyq.broker.services.fetch.gaps import report_gaps
from flyq.broker.services.fetch.limits import FetchLimits
from flyq.broker.services.fetch.read_pass import ReadPass
from flyq.broker.services.fetch.scheduler import Deadlines, FetchScheduler
from flyq.broker.services.fetch.shared_results import Key, key_of
from flyq.broker.services.fetch.slots import SlotSet
from flyq.broker.services.fetch.source import FetchSource
from flyq.broker.services.reads.read_pacer import ReadPacer
from flyq.model.messages.core import FetchResponse
from flyq.model.request import Peer, Reply
from flyq.net.eager_future import EagerFuture

_MEMORY_WAIT_MS = 200
"""How long a fetch waits for response memory before it responds without records."""
_READ_DEADLINE_MS = 500
"""The deadline for the disk reads of a fetch that does not wait for new records, or whose wait is over."""


class WaitingFetch(EagerFuture[Reply[FetchResponse]]):
    """The future of a fetch's reply. The fetch is sleeping, waiting to continue `_pass`, or done."""

    __slots__ = (
        "_deadlines", "_dropped_bytes", "_expired", "_limits", "_listener", "_pass", "_peer", "_scheduler", "_slots",
        "_source", "_woken",
    )  # fmt: skip

    def __init__(
        self, source: FetchSource, scheduler: FetchScheduler, slots: SlotSet, limits: FetchLimits, peer: Peer
    ) -> None:
        super().__init__(loop=scheduler.loop)
        self._listener = None
        self._source = source
        self._scheduler = scheduler
        self._slots = slots
        self._limits = limits
        self._peer = peer
        self._pass: ReadPass | None = None
        self._dropped_bytes = 0  # read, but too few for a response, and so dropped for the wait
        self._woken = False  # the scheduler will call `read_again`
        self._expired = False  # the fetch no longer waits for new records
        self._deadlines: Deadlines | None = None
        slots.fetch = self

    def start(self, wait_ms: int, lacks_memory: bool) -> Reply[FetchResponse] | WaitingFetch:
        """Return the reply if it is available immediately, and otherwise this future."""
        slots = self._slots
        self._expired = not wait_ms
        if not slots.changed:
            if not (wait_ms and slots.partition_count()):
                self._respond()
        elif not lacks_memory:
            self._read(rotate=not slots.incremental)  # a session rotates its partitions itself
        elif wait_ms and not any(slot.error for slot in slots.changed):
            wait_ms = _MEMORY_WAIT_MS
        else:
            self._respond()
        if self.done():
            return self.result()
        self._scheduler.waiting.add(self)
        self._deadlines = self._scheduler.set_timeout(self, wait_ms or _READ_DEADLINE_MS)
        return self

    def wake(self) -> None:
        """See `RunningFetch`. A pass in progress looks for changes when it ends."""
        if not self._woken and self._pass is None:
            self._woken = True
            self._scheduler.wake(self)

    def read_again(self) -> int:
        """See `Sleeper`."""
        self._woken = False
        if self.done():
            return 0
        if self._source.response_memory_exhausted():
            self.respond_empty()
            return 0
        if self._slots.location is not None and self._pass is None:
            self._source.racks.route(self._slots, self._slots.location)
        is_unread = self._pass is None and not self._dropped_bytes
        return self._read(may_share=is_unread and self._source.may_share())

    def time_out(self) -> None:
        """See `Sleeper`."""
        self._expired = True
        if self._pass is not None:
            self._pass.overdue = True
        elif self._dropped_bytes or self._limits.awaits_disk or (self._slots.changed and self._slots.has_unread()):
            self.wake()
        else:
            self._respond()
            return
        if self._deadlines is not None:
            self._deadlines.pop(self, None)
        self._deadlines = self._scheduler.set_timeout(self, _READ_DEADLINE_MS)  # for the passes that follow

    def _read(self, rotate: bool = False, may_share: bool = False) -> int:
        """Start or continue a pass, or take the results of an equal fetch. Return the number of bytes read."""
        try:
            share_as = None
            if may_share:
                changed = self._slots.to_read()
                share_as = key_of(self._slots, changed, self._limits)
                if share_as is not None and (known := self._source.shared.get(share_as)) is not None:
                    self._settle(self._source.shared_reply(self._slots, changed, known))
                    return sum(map(len, known.payload))
            read = self._pass
            if read is None:
                read = ReadPass(self._source, self._slots, self._limits, self._peer, self._dropped_bytes, rotate)
                self._pass = read
            before = read.total
            blocker = read.run()
            if blocker is None:
                self._pass = None
                return read.total - before + self._after_pass(read, share_as)
        except Exception as error:  # the client must not hang
            if self.done():
                raise
            self.abort(error)
            return 0
        if isinstance(blocker, ReadPacer):
            blocker.defer(self._on_turn)
        else:
            blocker.add_done_callback(self._on_unblocked)
        return read.total - before

    def _after_pass(self, read: ReadPass, share_as: Key | None) -> int:
        """Respond or sleep. Return the number of bytes that were read again."""
        if self._slots.has_downloads and self._should_await_download(read):
            self._dropped_bytes = read.total
            self._slots.drop_data()
            return 0
        is_ready = read.is_ready()
        if not is_ready and (not self._expired or self._should_await_disk(read)):
            if read.total:
                self._dropped_bytes = read.total
                self._slots.drop_data()
            if self._slots.has_unread():
                self.wake()
            return 0
        if self._dropped_bytes:  # the response needs those records too, so one more pass reads everything
            self._dropped_bytes = 0
            self._expired = True
            self._slots.rewind()
            return self._read()
        self._respond(share_as if is_ready else None)
        return 0

    def _should_await_download(self, read: ReadPass) -> bool:
        """Return whether to hold back the records of this pass until another partition's download ends (U10)."""
        if self._expired or not read.total or not self._limits.min_bytes:
            return False
        # Remote records take the cache's room that the download may need, and could be dropped during the wait.
        if not self._dropped_bytes and self._slots.has_remote_records():
            return False
        return self._slots.awaits_download()

    def _should_await_disk(self, read: ReadPass) -> bool:
        """Return whether an expired fetch keeps waiting, because a response without records could mislead."""
        return self._limits.awaits_disk and not read.total and self._slots.is_reading()

    def _on_turn(self) -> None:
        self._source.converter.pacer.charge_bytes(self.read_again())

    def _on_unblocked(self, future: asyncio.Future[Any]) -> None:
        if not future.cancelled():
            future.exception()  # asyncio would log the error of an abandoned conversion
        self._scheduler.wake(self)

    def respond_empty(self) -> None:
        """See `Sleeper`."""
        if not self.done():
            self._slots.rewind()
            self._respond()

    def _respond(self, share_as: Key | None = None) -> None:
        if self._slots.has_gaps:
            report_gaps(self._slots, self._limits.max_bytes)
        self._settle(self._source.reply(self._slots, share_as))

    def _settle(self, reply: Reply[FetchResponse]) -> None:
        self._clean_up()
        self.settle(reply)

    def abort(self, outcome: FetchResponse | BaseException) -> None:
        """See `RunningFetch`."""
        self._clean_up()
        if isinstance(outcome, FetchResponse):
            self.set_result(Reply(outcome))
        else:
            self.set_exception(outcome)
        self.get_loop().call_soon(self._call_listener)

    def cancel(self, msg: Any | None = None) -> bool:
        """Stop waiting, because the caller no longer needs the reply."""
        if not self.done():
            self._clean_up()
        return super().cancel(msg)

    def _clean_up(self) -> None:
        """Call this before completing the future, whose listener may start the session's next fetch."""
        self._slots.end_fetch()
        self._pass = None
        if self._deadlines is not None:
            self._scheduler.waiting.discard(self)
            self._deadlines.pop(self, None)
