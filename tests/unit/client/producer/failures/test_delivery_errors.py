"""An application is told if sending failed records again may duplicate them."""

import pytest

from flyq.client.events import Notifier
from flyq.client.producer.batch import Batch
from flyq.client.producer.failures.delivery_errors import report_failed_batches
from flyq.model.errors import DeliveryTimeout


@pytest.mark.parametrize(
    ("identity", "outcome", "in_transaction", "warnings"),
    [
        ((7, 0), "unknown", False, 1),
        ((7, 0), "not written", False, 0),
        ((7, 0), "unknown", True, 0),
        (None, "unknown", False, 0),
    ],
)
def test_only_an_idempotent_batch_with_an_unknown_outcome_is_a_possible_duplicate(
    identity, outcome, in_transaction, warnings
):
    batch, events = Batch("t", 0, 0.0, 1.0), Notifier()
    batch.identity = identity
    batch.finish(-1, DeliveryTimeout("late", {"outcome": outcome}))
    report_failed_batches(events, [batch], in_transaction=in_transaction)
    assert (events.counts["delivery_failed"], events.counts["possible_duplicate"]) == (1, warnings)
