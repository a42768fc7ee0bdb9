"""What a handler learns about its attempt."""

from contextvars import Context

import pytest

import flyq
from flyq.client.handler_batches import batch_of
from flyq.client.handlers.call import Call, current_call
from flyq.client.handlers.control import Attempt, current_attempt


def test_a_call_outside_a_run_is_the_only_attempt():
    assert Context().run(current_attempt) == Attempt(1, 1)


@pytest.mark.parametrize(("records", "number", "is_last"), [(1, 2, False), (1, 3, True), (2, 3, False)])
def test_only_a_single_record_has_a_last_attempt(records, number, is_last):
    batch = batch_of([flyq.ConsumerRecord("t", 0, offset, 0, None, b"") for offset in range(records)])
    context = Context()
    context.run(current_call.set, Call(batch, number, 3))
    attempt = context.run(current_attempt)
    assert (attempt.number, attempt.limit, attempt.is_last) == (number, 3, is_last)
