"""Transaction metrics, collected on each scrape."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from flyq.broker.transactions.activity import TransactionActivity
from flyq.metadata.image.image import MetadataImage
from flyq.model.limits import MAX_TRANSACTIONAL_IDS
from flyq.telemetry.exposition import Snapshot
from flyq.telemetry.metrics import metric_snapshot, single_snapshot

_ABORT_LABELS = {
    "abort": "producer",
    "bump": "producer",
    "init": "fenced",
    "timeout": "timeout",
    "operator": "operator",
    "recovery": "recovery",
}
"""Maps the cause that ended a transaction to its label in `flyq_transaction_aborts_total`."""
_IDS_PER_TURN = 500


def transaction_snapshots(
    activity: TransactionActivity, image: MetadataImage, wall_ms: int, swept: int
) -> Iterator[Snapshot | None]:
    """Yield all metrics. Each None marks a point at which the caller may let other tasks run.

    `swept` counts the transactions that this broker aborted in a log on becoming its leader, because they predate a
    possible data loss or are missing from the metadata (T11).
    """
    transactions = image.transactions
    opened = unmarked = oldest_ms = 0
    longest_wait = 0.0
    for count, state in enumerate(transactions.active.values(), 1):
        if state.opened:
            opened += 1
            oldest_ms = max(oldest_ms, wall_ms - state.started_ms)
        if state.unmarked:
            unmarked += 1
            longest_wait = max(longest_wait, activity.unmarked_seconds(state))
        if count % _IDS_PER_TURN == 0:
            yield None
    yield single_snapshot("flyq_transactions_open", opened)
    yield single_snapshot("flyq_transaction_oldest_open_seconds", oldest_ms / 1000)
    yield single_snapshot("flyq_transactions_awaiting_markers", unmarked)
    yield single_snapshot("flyq_transaction_marker_wait_seconds", longest_wait)
    yield single_snapshot("flyq_transactional_ids", len(transactions.ids))
    yield single_snapshot("flyq_transactional_ids_limit", MAX_TRANSACTIONAL_IDS)
    yield single_snapshot("flyq_transaction_state_bytes", transactions.size)
    yield single_snapshot("flyq_transaction_commits_total", activity.endings["commit"])
    aborts = Counter(sweep=swept)
    for cause, label in _ABORT_LABELS.items():
        aborts[label] += activity.endings[cause]
    yield metric_snapshot("flyq_transaction_aborts_total", [((label,), count) for label, count in aborts.items()])
