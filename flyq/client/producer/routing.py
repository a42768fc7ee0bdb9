"""Chooses each record's partition. These are the bases of the classes in `queues.py`, with the fields that needs."""

from __future__ import annotations

from typing import Any

from flyq.client.arguments import wrong_type
from flyq.client.partitioner import KeyHash, Partitioner, StickyKeyHash
from flyq.client.producer.batch import EMPTY_SIZE, Batch
from flyq.client.producer.checked_record import CheckedRecord
from flyq.host import raw
from flyq.model.errors import UsageError
from flyq.model.limits import KIB
from flyq.records.scalars import plain_int

STICKY_BYTES = 16 * KIB
"""Keyless records leave a busy partition once it has got this much, as with Kafka's defaults (KIP-794). Its batch stays
open for its next turn, so that a burst still fills large batches."""
_STICKY_BYTES = STICKY_BYTES
_MAX_SKIPS = 100
"""Otherwise one large record or burst could keep a slow stream from its partition for days."""


class Route:
    """Where the records of one partition go.

    Attributes:
        open: The last batch while it still accepts records, or None.
        closed_bytes: The size of all batches that have stopped accepting records.
        sticky_bytes: The size of the records that were added while this was the sticky partition.
        skips: The number of its skipped turns in a row.
    """

    __slots__ = ("closed_bytes", "in_flight", "open", "skips", "sticky_bytes")

    def __init__(self) -> None:
        self.open: Batch | None = None
        self.in_flight: list[Batch] = []
        self.closed_bytes = self.sticky_bytes = self.skips = 0

    def _appended_bytes(self) -> raw.i64:
        return self.closed_bytes + (0 if self.open is None else self.open.size)


class Router:
    """The routes and the partitioner of a topic.

    Attributes:
        queues: The route of each partition.
        count: The number of partitions.
        record_limit: The size limit in bytes of a batch that holds a single record.
        batch_limit: The size in bytes up to which a batch is filled.
        run: The sticky partition's route, which gets keyless records while its batch is open and has room. If None, the
            partitioner chooses.
        needs_key: Whether the topic refuses a record without a key.
        oldest_ms: The oldest timestamp that needs no check. If the client may not write, it exceeds `newest_ms`.
        newest_ms: The newest such timestamp.
        run_end: The size of that batch at which the partition's turn ends.
    """

    __slots__ = (
        "_sticky", "_sticky_from", "_sticky_total", "batch_limit", "count", "name", "needs_key", "newest_ms",
        "oldest_ms", "partitioner", "queues", "record_limit", "run", "run_end",
    )  # fmt: skip

    def __init__(self, name: Any, partitioner: Partitioner) -> None:
        self.name: str = name
        self.partitioner = partitioner
        self.queues: list[Any] = []
        self.count = self.batch_limit = self.record_limit = self.run_end = 0
        self.needs_key = False
        self.oldest_ms = self.newest_ms = 0
        self.run: Route | None = None
        self._sticky: Route | None = None
        self._sticky_from = 0  # that route's appended bytes when it was chosen
        self._sticky_total = 0  # the sum of the routes' `sticky_bytes`

    def may_refuse(self, record: CheckedRecord) -> bool:
        """Return whether the record needs the exact checks of its topic's limits and rules. Thread-safe."""
        return self._may_refuse(record)

    def _may_refuse(self, record: CheckedRecord) -> bool:
        if record.size + EMPTY_SIZE > self.record_limit or (self.needs_key and record.key is None):
            return True
        if record.partition is not None and not (type(record.partition) is int and 0 <= record.partition < self.count):
            return True
        return not self.oldest_ms <= record.timestamp <= self.newest_ms

    def _route(self, key: bytes | None, partition: Any, limit: raw.i64) -> Route:
        """Choose a record's route. An open batch larger than `limit` bytes has no room for the record."""
        route: Route | None = self.run
        if partition is not None:
            route = self._named_route(partition)
        elif key is None:
            if route is None or route.open is None or route.open.size > limit or route.open.size >= self.run_end:
                route = self._keyless_route(limit)
        elif type(self.partitioner) is StickyKeyHash or type(self.partitioner) is KeyHash:
            route = self.queues[raw.crc32c(key) % self.count]  # their `for_key`, without the cost of a call
        else:
            route = self.queues[self.partitioner.for_key(key, self.count)]
        return route

    def queue(self, partition: Any) -> Any:
        """Return the queue of a partition. Raises `UsageError` if there is no such partition."""
        return self._named_route(partition)

    def _named_route(self, partition: Any) -> Any:
        if type(partition) is not int:
            partition = plain_int(partition)
            if type(partition) is not int:
                raise wrong_type("partition", "int | None", partition)
        if not 0 <= partition < self.count:
            raise UsageError(f"topic {self.name} has partitions 0 to {self.count - 1}, not {partition!r}")
        return self.queues[partition]

    def keyless_queue(self, limit: raw.i64) -> Any:
        """Ask the partitioner for the queue of a keyless record, and begin the next turn if that is due."""
        return self._keyless_route(limit)

    def _keyless_route(self, limit: raw.i64) -> Route:
        route: Route = self.queues[self.partitioner.for_keyless(self.count)]
        if self.partitioner.keyless_run(self.count):  # the partitioner is sticky
            if route is not self._sticky:
                self._stick_to(route)
            is_idle: bool = route.open is None and not route.in_flight
            is_full: bool = route.open is not None and route.open.size > limit
            if is_idle or is_full or route._appended_bytes() - self._sticky_from >= _STICKY_BYTES:
                route = self._next_sticky_route()
            self.run = route
            turn_end: raw.i64 = self._sticky_from + _STICKY_BYTES - route.closed_bytes
            self.run_end = turn_end if self.count > 1 else self.batch_limit
        return route

    def _next_sticky_route(self) -> Route:
        """Switch partitions, skipping those above the mean. A slow partition's batches are larger than the others'."""
        self.run = None
        # A plug-in may prefer some partitions on purpose.
        is_ours: bool = type(self.partitioner) is StickyKeyHash or _is_built_in(self.partitioner)
        visits: raw.i64 = self.count if is_ours else 1
        while True:
            self.partitioner.new_batch(self.count)
            route: Route = self.queues[self.partitioner.for_keyless(self.count)]
            self._stick_to(route)
            if route.sticky_bytes <= self._sticky_total // self.count + _STICKY_BYTES:
                break
            route.skips += 1
            visits -= 1
            if route.skips > _MAX_SKIPS:
                self._forget_shares()
                break
            if not visits:
                break
        route.skips = 0
        return route

    def restart_turns(self) -> None:
        """Forget the partitions' shares, so that a new partition does not get every record until it has caught up."""
        self._sticky = None
        self._forget_shares()

    def _forget_shares(self) -> None:
        route: Route
        self._sticky_total = 0
        for route in self.queues:
            route.sticky_bytes = 0

    def _stick_to(self, route: Route) -> None:
        previous: Route | None = self._sticky
        if previous is not None:
            added: raw.i64 = previous._appended_bytes() - self._sticky_from
            previous.sticky_bytes += added
            self._sticky_total += added
        self._sticky, self._sticky_from = route, route._appended_bytes()


def _is_built_in(partitioner: Partitioner) -> bool:
    return type(partitioner).__module__ == StickyKeyHash.__module__
