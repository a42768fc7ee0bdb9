"""A flush raises the failures of its own sender, and once those from outside the running handlers."""

import asyncio
from contextvars import Context, copy_context
from types import SimpleNamespace

import pytest

from flyq.client.handlers.call import Call
from flyq.client.handlers.call_origins import with_origin
from flyq.client.producer import failed_records
from flyq.client.producer.failed_records import _MAX_UNOWNED_FAILURES, FailedRecords
from flyq.client.producer.origins import current_origin, current_owner, sending_for
from flyq.errors import DeliveryFailed, UnknownTopic


@pytest.fixture
def failed(monkeypatch):
    monkeypatch.setattr("flyq.client.producer.origins.Origin.is_needed", False)
    return FailedRecords(raise_errors=True)


def fail(failed):
    failed.add(1, UnknownTopic("missing"), current_origin())


def flush(failed, owner=None):
    try:
        with failed.raising(owner or current_owner()):
            pass
    except DeliveryFailed as error:
        return error.details["records"]
    return 0


async def in_handler(function, started=0.0):
    async def make(call, series):
        return function()

    return await with_origin(make)(Call(SimpleNamespace(topic="in", partition=0, offset=0), 1, 1, started=started))


async def test_jobs_that_flush_in_a_pool_get_only_their_own_failures(failed):
    def handle():
        refused, stored = Context(), Context()
        refused.run(fail, failed)
        return [job.run(flush, failed) for job in (refused, stored, refused)]

    assert await in_handler(handle) == [1, 0, 0]


async def test_a_failure_that_a_pool_has_caught_comes_with_advice(failed):
    def handle():
        job = Context()
        job.run(fail, failed)
        job.run(flush, failed)
        with pytest.raises(DeliveryFailed, match=r"producer arg.*copy_context"), failed.raising(current_owner()):
            pass
        fail(failed)
        with pytest.raises(DeliveryFailed, match=r"missing$"), failed.raising(current_owner()):
            pass

    await in_handler(handle)


async def test_a_task_that_outlives_its_handler_may_send_for_any_other(failed):
    def handle():
        sender.run(fail, failed)
        return Context().run(flush, failed), flush(failed), flush(failed)

    sender = await in_handler(copy_context)
    assert await in_handler(handle) == (1, 1, 0)


async def test_a_long_call_raises_after_more_failures_than_are_kept(failed):
    def handle():
        for _ in range(_MAX_UNOWNED_FAILURES + 1):
            Context().run(fail, failed)
        Context().run(flush, failed)
        return flush(failed), flush(failed)

    assert await in_handler(handle) == (_MAX_UNOWNED_FAILURES, 0)


async def test_a_handler_gets_no_failure_from_before_its_call(failed, monkeypatch):
    assert await in_handler(lambda: flush(failed)) == 0
    for now in (1.0, 3.0):
        monkeypatch.setattr(failed_records, "boot_time", lambda now=now: now)
        Context().run(fail, failed)
    Context().run(flush, failed)
    assert await in_handler(lambda: flush(failed), started=2.0) == 1


async def test_a_handler_gets_no_failure_of_another_that_is_running(failed):
    has_failed, has_flushed = asyncio.Event(), asyncio.Event()

    async def make(call, series):
        fail(failed)
        has_failed.set()
        await has_flushed.wait()
        return flush(failed)

    other = asyncio.ensure_future(with_origin(make)(Call(SimpleNamespace(topic="in", partition=1, offset=0), 1, 1)))
    await has_failed.wait()
    assert await in_handler(lambda: flush(failed)) == 0
    has_flushed.set()
    assert await other == 1


def test_a_sender_gets_the_failures_of_records_sent_for_it_although_another_flush_has_raised_them(failed):
    def fail_for(caller):
        with sending_for(caller):
            fail(failed)

    sender = Context()
    Context().run(fail_for, sender.run(current_origin))
    assert [each.run(flush, failed) for each in (Context(), sender, sender)] == [1, 1, 0]


def test_a_failure_without_an_origin_is_raised_only_with_raise_errors(failed):
    silent = FailedRecords(raise_errors=False)
    for each in (failed, silent):
        each.add(2, UnknownTopic("missing"), None)
    assert (flush(failed), flush(silent)) == (2, 0)


async def test_closing_repeats_a_failure_only_if_another_sender_may_have_taken_it(failed):
    def flush_as_sender():
        current_origin()
        flush(failed)

    def repeated_after(*flushes):
        sender = Context()
        sender.run(fail, failed)
        for each in flushes:
            each()
        return len(sender.run(failed.take_at_close))

    bystander, other_sender = (lambda: Context().run(flush, failed)), (lambda: Context().run(flush_as_sender))
    assert repeated_after(bystander, other_sender) == 0
    assert repeated_after(other_sender) == 1
    assert await in_handler(lambda: repeated_after(lambda: flush(failed, owner=-1))) == 1, "a thread of a handler"


async def test_the_failures_of_ended_handlers_are_merged_but_not_during_a_flush(failed):
    async def fail_in_handlers():
        for _ in range(300):
            await in_handler(lambda: fail(failed))

    await fail_in_handlers()
    assert len(failed.unraised) < 110
    with pytest.raises(DeliveryFailed, match="of 600 records"), failed.raising(current_owner()):
        await fail_in_handlers()
