"""The outcome of a batch, as reported by its deliveries."""

from __future__ import annotations

import gc

import pytest

from flyq.client.producer.batch import Batch, Delivery
from flyq.model.errors import UnknownTopic
from tests.support.brokers.heap_search import instances


@pytest.mark.slow
def test_a_failed_delivery_is_not_kept_by_its_error() -> None:
    """An error keeps the frames it went through, these the delivery, and that the error: a whole client, for ever."""

    def fail() -> None:
        batch = Batch("t", 0, 0.0, 0.0)
        batch.add(None, b"v", b"", 0, False)
        delivery = Delivery(batch, 0)
        batch.finish(-1, UnknownTopic("gone", {"topic": "t"}))
        for _ in range(2):
            with pytest.raises(UnknownTopic, match="gone") as raised:
                delivery.result()
            assert raised.value.details == {"topic": "t"}
            with pytest.raises(UnknownTopic):
                raise delivery.exception() or AssertionError

    def batches() -> int:
        gc.collect()
        return len(instances(Batch))

    before = batches()
    fail()
    assert batches() == before
