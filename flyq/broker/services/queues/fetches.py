"""The waiting fetches of one share group. The oldest gets the next records (Q11)."""

from __future__ import annotations

import asyncio

from flyq.broker.services.fetch.handler import MAX_WAIT_MS
from flyq.broker.services.queues.fetch_pass import FetchPass, Sources
from flyq.broker.services.queues.requests import holder_of, lock_ms_of, share_group
from flyq.groups.share.turns import Turns
from flyq.metadata.image.group_image import GroupState
from flyq.model.errors import FlyqError, UnknownMember
from flyq.model.ids import PartitionId
from flyq.model.messages.share import KafkaShareFetchRequest, ShareFetchRequest, ShareFetchResponse, ShareFetchResult
from flyq.model.request import Reply, ServiceRequest

PREPARATION_SECONDS = 1.0
"""How long a fetch with a shorter `max_wait_ms` waits for records that exist, but cannot be delivered yet."""
BACKLOG_WAIT_SECONDS = 0.02
"""The wait of a client that fetches from one broker at a time, while another broker has records."""
STORE_SECONDS = 1.0
"""The longest wait of a response for its checkpoint. Its locks are not renewed meanwhile."""
_BACKLOG_AGE_MS = 5_000


class ShareFetch:
    """One request. `denied` has the results for the partitions that the client may not read."""

    def __init__(
        self,
        sources: Sources,
        request: ServiceRequest[ShareFetchRequest],
        partitions: list[PartitionId],
        denied: list[ShareFetchResult],
    ) -> None:
        self.message, self.peer, self.holder = request.message, request.peer, holder_of(request)
        self.partitions, self.denied = partitions, denied
        self.kind = type(self.message), self.message.formats, frozenset(partitions)
        """If one fetch finds nothing, so do the others of its kind."""
        self.acls = sources.context.image().security
        self.arrived_at = sources.driver.moment().now
        self.is_overdue = bool(denied) or not self.message.max_wait_ms
        self.future: asyncio.Future[Reply[ShareFetchResponse]] = asyncio.get_running_loop().create_future()
        self.timer: asyncio.TimerHandle | None = None


class GroupFetches:
    """At most one fetch for each member. It implements `Watcher`."""

    def __init__(self, sources: Sources, group_id: bytes) -> None:
        self._sources = sources
        self._group_id = group_id
        self._loop = asyncio.get_running_loop()
        self.waiting: dict[bytes, ShareFetch] = {}
        self._storing: dict[ShareFetch, FetchPass] = {}
        self._is_scheduled = self._is_watching = False
        self._turns = Turns()
        self._lock_ms = lock_ms_of(None)

    @property
    def is_idle(self) -> bool:
        return not self.waiting and not self._storing

    def add(self, fetch: ShareFetch) -> None:
        """Respond to a fetch now, or keep it."""
        if (previous := self.waiting.get(fetch.message.member)) is not None:
            self._respond(previous)
        if self._is_scheduled:
            self.serve()  # older fetches come first
        self.waiting[fetch.message.member] = fetch
        self._serve(fetch, set())
        if fetch.message.member in self.waiting:
            fetch.timer = self._loop.call_later(self._wait_seconds(fetch), self._time_out, fetch)
        self._sources.driver.execute_outputs()

    def advanced(self, stable: int, watermark: int) -> None:
        self.changed()

    def changed(self) -> None:
        """Call `serve` soon."""
        if not self.is_idle and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self.serve)

    def serve(self) -> None:
        """Respond to the fetches that have records or an error."""
        self._is_scheduled = False
        for fetch, found in list(self._storing.items()):
            if all(locks.outcome(self._sources.context.image()) is not None for locks in found.unstored):
                self._end_storing(fetch)
        exhausted: set[object] = set()
        for fetch in list(self.waiting.values()):
            if fetch.is_overdue or fetch.holder.closed or fetch.kind not in exhausted:
                self._serve(fetch, exhausted)
        self._sources.driver.execute_outputs()

    def close(self) -> None:
        """End all fetches, and stop watching their partitions."""
        for partition in self._sources.context.partitions.partitions if self._is_watching else ():
            partition.watchers.pop(self, None)
        for fetch in list(self.waiting.values()):
            self._respond(fetch)
        for fetch in list(self._storing):
            self._end_storing(fetch)

    def _serve(self, fetch: ShareFetch, exhausted: set[object]) -> None:
        image, message = self._sources.context.image(), fetch.message
        is_abandoned = fetch.holder.closed or fetch.peer.closed or fetch.future.done()
        try:
            group = share_group(image, self._group_id)
            self._lock_ms = lock_ms_of(group)
            if is_abandoned or not message.max_records or image.security is not fetch.acls:
                self._respond(fetch)
            elif group is not None and message.member in group.members:
                self._read(fetch, group, exhausted)
            elif self._sources.driver.leader.lease.confirmed_at >= fetch.arrived_at:
                raise UnknownMember(f"the group has no member {message.member.hex()}; join it before fetching")
            else:  # the member may have joined through a broker whose metadata is newer
                self._sources.driver.refresh(self._group_id)
        except FlyqError as error:
            if self._remove(fetch):
                fetch.future.set_exception(error)

    def _read(self, fetch: ShareFetch, group: GroupState, exhausted: set[object]) -> None:
        self._is_watching = True
        found = FetchPass(self._sources, fetch.message, fetch.holder, group)
        found.run(self._turns.order(fetch.partitions, self._loop.time()), self)
        self._turns.served((result.topic_id, result.partition) for result in found.results if result.size)
        if found.unstored:
            self._remove(fetch)
            self._storing[fetch] = found
            fetch.timer = self._loop.call_later(min(STORE_SECONDS, self._lock_ms / 3000), self._end_storing, fetch)
        elif found.results or (fetch.is_overdue and not found.is_preparing):
            self._respond(fetch, found)
        elif not found.refused_suspect:
            exhausted.add(fetch.kind)

    def _wait_seconds(self, fetch: ShareFetch) -> float:
        message, context = fetch.message, self._sources.context
        seconds = 0 if fetch.is_overdue else min(message.max_wait_ms, MAX_WAIT_MS) / 1000
        if isinstance(message, KafkaShareFetchRequest) and message.serial:
            group, since_ms = share_group(context.image(), self._group_id), context.wall_ms() - _BACKLOG_AGE_MS
            for key, entry in group.offsets.items() if group is not None else ():
                if entry.share and entry.share.backlog and entry.time_ms > since_ms and key not in fetch.kind[2]:
                    return min(seconds, BACKLOG_WAIT_SECONDS)
        return seconds

    def _time_out(self, fetch: ShareFetch) -> None:
        fetch.is_overdue = True
        remaining = fetch.arrived_at + PREPARATION_SECONDS - self._sources.driver.moment().now
        fetch.timer = self._loop.call_later(max(remaining, 0), self._respond, fetch)
        self._serve(fetch, set())
        self._sources.driver.execute_outputs()

    def _end_storing(self, fetch: ShareFetch) -> None:
        found = self._storing.pop(fetch)
        if fetch.timer is not None:
            fetch.timer.cancel()
        found.withdraw_unstored()
        self._send(fetch, found)

    def _respond(self, fetch: ShareFetch, found: FetchPass | None = None) -> None:
        self._remove(fetch)
        self._send(fetch, found)

    def _send(self, fetch: ShareFetch, found: FetchPass | None) -> None:
        if not fetch.future.done():
            results, payload = (found.results, found.payload) if found is not None else ([], [])
            fetch.future.set_result(Reply(ShareFetchResponse(results + fetch.denied, self._lock_ms), payload))

    def _remove(self, fetch: ShareFetch) -> bool:
        """Return whether the fetch still needs a response."""
        del self.waiting[fetch.message.member]
        if fetch.timer is not None:
            fetch.timer.cancel()
        return not fetch.future.done()
