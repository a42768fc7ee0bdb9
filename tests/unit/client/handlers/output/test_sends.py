"""An attempt is confirmed only if each of its sends is stored."""

import asyncio
from types import SimpleNamespace

import pytest

import flyq.sync
from flyq.client.handlers.output.sends import TrackedSends, _drop_stored, close_stored, shrink_last
from flyq.client.producer.batch import Batch, Delivery
from flyq.errors import DeliveryFailed
from flyq.sync.queued_record import queued_record


def delivery(topic="out", *, done=True, error=None):
    batch = Batch(topic, 0, 0.0, 0.0)
    batch.add(None, b"", b"", 1, False)
    batch.base_offset = 0
    if done:
        batch.finish(0, error)
    return Delivery(batch, 0)


def failed(topic="out"):
    return delivery(topic, error=DeliveryFailed("refused"))


def moved_apart():
    """Return a stored and a failed record, which began in one batch."""
    batch = delivery()._batch
    batch.moved = [delivery(), failed()]
    return Delivery(batch, 0), Delivery(batch, 1)


def sends_of(*results):
    sends = TrackedSends(None, False)
    for result in results:
        sends.add(result, None)
    return sends


def with_unfinished_call():
    sends = sends_of()
    sends.expect(None, (), {}).close()
    return sends


def with_failed_task():
    sends = sends_of()
    sends.add_failed_task()
    return sends


@pytest.mark.parametrize("position", range(4))
async def test_any_failed_send_fails_the_attempt_and_names_its_topic(position):
    results = [delivery() for _ in range(3)]
    results.insert(position, failed("audit"))
    sends = sends_of(*results)
    with pytest.raises(DeliveryFailed):
        await sends.confirm()


@pytest.mark.parametrize("count", [0, 1, 3])
async def test_stored_sends_confirm_the_attempt(count):
    sends = sends_of(*(delivery() for _ in range(count)))
    await sends.confirm()
    assert sends._is_closed


async def test_a_task_that_the_handler_left_behind_may_still_send():
    sends = sends_of()
    asyncio.get_running_loop().call_soon(sends.add, failed(), None)
    with pytest.raises(DeliveryFailed):
        await sends.confirm()


async def test_a_stored_record_does_not_stand_for_one_that_was_moved_elsewhere():
    stored, refused = moved_apart()
    with pytest.raises(DeliveryFailed):
        await sends_of(delivery(), refused, stored, delivery()).confirm()


@pytest.mark.parametrize("unknown", [lambda: delivery(done=False), failed, SimpleNamespace])
def test_only_the_sends_after_the_last_one_that_is_not_known_to_be_stored_are_dropped(unknown):
    kept = [delivery(), unknown()]
    results = [*kept, delivery(), delivery()]
    _drop_stored(results)
    assert results == kept


@pytest.mark.parametrize(
    "unknown",
    [
        lambda: delivery(done=False),
        failed,
        lambda: sends_of(delivery(), failed()),
        lambda: sends_of(*moved_apart()),
        lambda: sends_of(SimpleNamespace()),
        with_unfinished_call,
        with_failed_task,
    ],
    ids=["pending", "failed", "second failed", "moved", "other result", "unfinished call", "failed task"],
)
async def test_attempts_are_closed_up_to_the_first_that_is_not_known_to_be_stored(unknown):
    stored = delivery()
    earlier, later = sends_of(stored, delivery()), sends_of(delivery())
    assert close_stored([stored, stored, earlier, unknown(), later]) == 3
    assert earlier._is_closed and not later._is_closed


def queued(inner):
    """Return the delivery of a blocking producer. `inner` is None while its record is in the inbox."""
    record = queued_record(("out", b"", None, None, None, None), 1)
    if inner is not None:
        record.follow(inner)
    return flyq.sync.Delivery(None, record)


@pytest.mark.parametrize("is_blocking", [False, True])
def test_an_attempt_shrinks_to_its_only_delivery_and_keeps_its_outcome(is_blocking):
    results = [delivery(), delivery(), failed(), delivery()]
    if is_blocking:
        results = [queued(each) for each in results]
    attempts = []
    for result in results:
        attempts.append(sends_of(result))
        shrink_last(attempts)
    assert attempts == results
    assert close_stored(attempts) == 2


def test_a_record_in_the_inbox_is_not_stored():
    assert close_stored([queued(delivery()), queued(None), queued(delivery())]) == 1


def test_an_attempt_does_not_shrink_while_its_producer_can_send():
    attempts = [sends_of(delivery())]
    producer = attempts[0].producer
    shrink_last(attempts)
    producer._sends.add(failed(), None)
    assert close_stored(attempts) == 0


@pytest.mark.parametrize("count", [0, 2])
def test_an_attempt_with_another_number_of_sends_does_not_shrink(count):
    attempts = [sends_of(*(delivery() for _ in range(count)))]
    shrink_last(attempts)
    assert len(attempts[0]._results) == count
