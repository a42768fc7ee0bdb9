"""Decides which transactions have timed out and which idle ids have expired, without I/O (T2).

Like a group, each transactional id maps to an offsets partition, and that partition's coordinator is responsible for
it. The coordinator measures timeouts on its own monotonic clock, so brokers need not agree on the time. A new
coordinator restarts the timeouts, which gives producers time to reconnect. It still ends a transaction that has been
open for twice its timeout by the wall clock, so that repeated restarts cannot keep the transaction open.
"""

from __future__ import annotations

from flyq.metadata.commands.transaction_commands import ExpireTransactionalId, TimeOutTransaction
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.transaction_image import TransactionState

RETRY_SECONDS = 1.0
"""The interval at which a timeout is proposed again while the transaction is still open."""
EXPIRY_INTERVAL_SECONDS = 60.0
IDLE_ID_MS = 7 * 86_400_000
"""How long an unused id is kept: the default of Kafka's `transactional.id.expiration.ms`."""
MAX_EXPIRED_IDS = 2_000
"""The limit on ids expired in one pass. It leaves most of the proposer's capacity to clients."""


class TransactionTimeouts:
    """The timeouts that one broker enforces. `now` is in seconds on a monotonic clock."""

    def __init__(self, broker_id: int, image: MetadataImage, now: float) -> None:
        self._broker_id = broker_id
        self._terms: dict[int, tuple[int, int]] = {}
        """For each offsets partition that this broker coordinates: its leader epoch, and the Raft index at which this
        broker first saw that epoch."""
        self._deadlines: dict[tuple[bytes, int], float] = {}
        """When to propose a timeout, by transactional id and the Raft index at which the transaction began."""
        self._expiry_due = now + EXPIRY_INTERVAL_SECONDS
        self.observe(image)

    def observe(self, image: MetadataImage) -> None:
        """Record which offsets partitions this broker coordinates in the metadata `image`.

        Transactions that open after `image` get their full timeout, because they are not taken over from another
        coordinator.
        """
        terms = {}
        for partition in image.groups.partitions if image.groups is not None else ():
            if partition.coordinator == self._broker_id:
                term = self._terms.get(partition.number)
                is_current = term is not None and term[0] == partition.leader_epoch
                terms[partition.number] = term if term and is_current else (partition.leader_epoch, image.index)
        self._terms = terms

    def due(self, image: MetadataImage, now: float, wall_ms: int) -> list[TimeOutTransaction | ExpireTransactionalId]:
        """Return the operations to propose. Call regularly: a transaction is timed from the first call that sees it."""
        self.observe(image)
        operations: list[TimeOutTransaction | ExpireTransactionalId] = []
        previous, self._deadlines = self._deadlines, {}
        for state in image.transactions.open_transactions():
            since = self._coordinator_since(image, state.transactional_id)
            if since is None:
                continue
            key = state.transactional_id, state.opened
            deadline = previous.get(key)
            if deadline is None:
                deadline = now + _remaining_ms(state, since, wall_ms) / 1000
            if now >= deadline:
                operations.append(TimeOutTransaction(*key))
                deadline = now + RETRY_SECONDS
            self._deadlines[key] = deadline
        operations.sort(key=lambda operation: operation.transactional_id)
        if now >= self._expiry_due:
            self._expiry_due = now + EXPIRY_INTERVAL_SECONDS
            operations += self._expired(image, max(0, wall_ms - IDLE_ID_MS))
        return operations

    def _expired(self, image: MetadataImage, before_ms: int) -> list[ExpireTransactionalId]:
        names = [n for n in image.transactions.expired(before_ms) if self._coordinator_since(image, n) is not None]
        return [ExpireTransactionalId(name, before_ms) for name in names[:MAX_EXPIRED_IDS]]

    def _coordinator_since(self, image: MetadataImage, transactional_id: bytes) -> int | None:
        """Return the Raft index from which this broker has coordinated the id, or None if it does not."""
        term = self._terms.get(image.groups.partition_of(transactional_id).number) if image.groups else None
        return None if term is None else term[1]


def _remaining_ms(state: TransactionState, coordinator_since: int, wall_ms: int) -> int:
    if state.opened > coordinator_since:
        return state.timeout_ms
    return min(state.timeout_ms, state.started_ms + 2 * state.timeout_ms - wall_ms)
