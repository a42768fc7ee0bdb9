"""Transaction metrics. They are derived from metadata changes, so requests do no work for them."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Iterator
from operator import itemgetter

from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record, TransactionsChanged
from flyq.metadata.image.transaction_image import TransactionState
from flyq.model.limits import MAX_TRANSACTIONAL_IDS
from flyq.telemetry.exposition import Snapshot
from flyq.telemetry.metrics import metric_snapshot, single_snapshot

SAMPLE_SECONDS = 1.0
MAX_SAMPLES = 3_600
_ABORT_LABELS = {
    "abort": "producer",
    "bump": "producer",
    "init": "fenced",
    "timeout": "timeout",
    "operator": "operator",
    "recovery": "recovery",
}
"""The label in `flyq_transaction_aborts_total` for each cause of an ending."""
_IDS_PER_TURN = 500


class TransactionActivity:
    """Counts the transactions that end, and estimates how long decisions have waited for their markers (T4).

    Pass every metadata change to `changed`. Only the controller counts, so the sum over all brokers includes each
    transaction once, and a broker that catches up with the Raft log adds nothing.
    """

    def __init__(self, monotonic: Callable[[], float], is_controller: Callable[[], bool]) -> None:
        self.endings: Counter[str] = Counter()
        self._monotonic = monotonic
        self._is_controller = is_controller
        self._applied = deque([(0, monotonic())], MAX_SAMPLES)
        """(Raft index, time at which it was applied), at most once a second. A decision stores only its index."""

    def changed(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        """Apply a metadata change."""
        if after.transactions is before.transactions:
            return
        now = self._monotonic()
        if now - self._applied[-1][1] >= SAMPLE_SECONDS:
            self._applied.append((before.index + 1, now))
        for record in records if records and self._is_controller() else ():
            if isinstance(record, TransactionsChanged):
                for name, state in record.states.items():
                    self._count(before.transactions.get(name), state)

    def _count(self, old: TransactionState | None, new: TransactionState | None) -> None:
        if old is None or new is None or new.ended is None or new.ended is old.ended:
            return
        # An epoch can end without a transaction. A native commit of only offsets is never open.
        if old.opened or new.ended.cause == "commit":
            self.endings[new.ended.cause] += 1

    def unmarked_seconds(self, state: TransactionState) -> float:
        """Return how long the id's oldest decision has lacked a marker, or 0 if none does.

        The result can be a second too high. It is too low for a decision that is older than the samples, which begin
        when this broker starts and cover at least an hour.
        """
        if not state.unmarked:
            return 0.0
        index = min(decision.index for decision in state.unmarked.values())
        position = max(0, bisect_right(self._applied, index, key=itemgetter(0)) - 1)
        return self._monotonic() - self._applied[position][1]

    def snapshots(self, image: MetadataImage, wall_ms: int, swept: int) -> Iterator[Snapshot | None]:
        """Yield all metrics, and None where other tasks may run. `swept` counts this broker's T11 aborts."""
        transactions = image.transactions
        opened = unmarked = oldest_ms = 0
        longest_wait = 0.0
        for count, state in enumerate(transactions.active.values(), 1):
            if state.opened:
                opened += 1
                oldest_ms = max(oldest_ms, wall_ms - state.started_ms)
            if state.unmarked:
                unmarked += 1
                longest_wait = max(longest_wait, self.unmarked_seconds(state))
            if count % _IDS_PER_TURN == 0:
                yield None
        yield single_snapshot("flyq_transactions_open", opened)
        yield single_snapshot("flyq_transaction_oldest_open_seconds", oldest_ms / 1000)
        yield single_snapshot("flyq_transactions_awaiting_markers", unmarked)
        yield single_snapshot("flyq_transaction_marker_wait_seconds", longest_wait)
        yield single_snapshot("flyq_transactional_ids", len(transactions.ids))
        yield single_snapshot("flyq_transactional_ids_limit", MAX_TRANSACTIONAL_IDS)
        yield single_snapshot("flyq_transaction_state_bytes", transactions.size)
        yield single_snapshot("flyq_transaction_commits_total", self.endings["commit"])
        aborts = Counter(sweep=swept)
        for cause, label in _ABORT_LABELS.items():
            aborts[label] += self.endings[cause]
        yield metric_snapshot("flyq_transaction_aborts_total", [((label,), count) for label, count in aborts.items()])
