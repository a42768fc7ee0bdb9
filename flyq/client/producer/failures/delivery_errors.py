"""Reports failed deliveries and possible duplicates (P5)."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.client.events import Notifier
from flyq.client.producer.batch import Batch
from flyq.client.producer.queues import PartitionQueue
from flyq.model.errors import FlyqError


def warn_of_duplicates(events: Notifier, queue: PartitionQueue) -> None:
    """Report possible duplicates when a non-idempotent write succeeds after attempts with an unknown outcome."""
    # `batch.unknown` is the number of attempts to send the batch whose outcome is unknown.
    maybe_written = [batch for batch in queue.in_flight if batch.unknown]
    if maybe_written:
        records = sum(batch.count for batch in maybe_written)
        copies = 1 + max(batch.unknown for batch in maybe_written)
        events.emit(
            "possible_duplicate",
            f"{records} records for {queue.topic.name}-{queue.partition} were retried after attempts with an unknown "
            f"outcome: they may be in the log up to {copies} times",
            topic=queue.topic.name,
            partition=queue.partition,
            records=records,
            copies=copies,
        )


def report_failed_batches(events: Notifier, failed: Iterable[Batch], *, in_transaction: bool = False) -> None:
    """Emit a `delivery_failed` event for each failed batch.

    An idempotent batch with an unknown outcome also emits `possible_duplicate`: the application needs to know that
    resending its records may duplicate them. A transaction cannot cause duplicates, because the failure aborts it.
    """
    for batch in failed:
        error = batch.error
        report_failed_records(events, batch.topic, batch.partition, batch.count, error)
        if not in_transaction and batch.identity and error and error.details.get("outcome") == "unknown":
            events.emit(
                "possible_duplicate",
                f"{batch.count} failed records for {batch.topic}-{batch.partition} may have been written; resending "
                "them may create duplicates",
                topic=batch.topic,
                partition=batch.partition,
                records=batch.count,
                copies=2,
            )


def report_failed_records(events: Notifier, topic: str, partition: int, count: int, error: FlyqError | None) -> None:
    destination = topic if partition < 0 else f"{topic}-{partition}"
    events.emit(
        "delivery_failed",
        f"{count} records for {destination}: {error}",
        topic=topic,
        partition=partition,
        records=count,
        error=type(error).__name__,
    )
