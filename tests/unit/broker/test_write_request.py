"""A produce request responds once, when all its outcomes are known or it times out (L6)."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from flyq.broker.write_request import Write, WriteRequest
from flyq.model.acks import ACKS_ALL, ACKS_NONE
from flyq.model.errors import NotLeader, RequestTimedOut, StorageFull
from flyq.model.request import Peer
from flyq.replica.core.outputs import WriteOutcome

pytestmark = pytest.mark.interpreted  # compiled classes cannot be subclassed or faked

STORED = WriteOutcome(None, 0, 1)


class TwoWrites(WriteRequest):
    """The response is the type of each write's error."""

    def __init__(self, acks=ACKS_ALL):
        super().__init__(Peer(), acks, 1_000, 2, None)
        self.writes = [Write(1, number, memoryview(b"batch"), -1, False) for number in range(2)]

    def response(self):
        return [write.error and type(write.error) for write in self.writes]


@pytest.fixture
def waiting():
    """The services turn each error into `NotLeader`, unless it is a timeout."""

    def error_for_client(partition, error):
        return error if isinstance(error, RequestTimedOut) else NotLeader("translated")

    return Mock(error_for_client=error_for_client)


def submitted(waiting, acks=ACKS_ALL):
    request = TwoWrites(acks)
    for write in request.writes:
        request.wait_for(write, None, waiting)
    request.submitted(waiting)
    return request


def test_an_early_outcome_does_not_end_a_request_that_is_still_being_submitted(waiting):
    request = TwoWrites()
    first, second = request.writes
    request.wait_for(first, None, waiting)
    first.complete(STORED)
    assert not request.is_done
    second.complete(WriteOutcome(None, error=StorageFull("full")))
    request.submitted(waiting)
    assert request.result_or_self() == [None, NotLeader]


def test_the_last_outcome_ends_the_request_and_its_timeout(waiting):
    request = submitted(waiting)
    waiting.timer.add.assert_called_once_with(request, 1.0)
    request.writes[0].complete(WriteOutcome(None, error=StorageFull("full")))
    assert not request.is_done
    request.writes[1].complete(STORED)
    assert request.result_or_self() == [NotLeader, None]
    assert (waiting.count_error.call_count, waiting.timer.cancel.call_count) == (1, 1)


def test_acks_0_has_no_timeout_and_neither_counts_nor_translates_errors(waiting):
    request = submitted(waiting, ACKS_NONE)
    request.writes[0].complete(WriteOutcome(None, error=StorageFull("full")))
    request.writes[1].complete(STORED)
    assert request.result_or_self() == [StorageFull, None]
    assert waiting.mock_calls == []


async def test_a_timeout_fails_only_the_writes_without_an_outcome(waiting):
    request = submitted(waiting)
    request.writes[0].complete(STORED)
    request.time_out()
    assert request.result_or_self() == [None, RequestTimedOut]


async def test_a_cancelled_append_has_an_unknown_outcome(waiting):
    request, queued = TwoWrites(), asyncio.Future()
    request.wait_for(request.writes[0], queued, waiting)
    request.submitted(waiting)
    queued.cancel()
    await asyncio.sleep(0)
    assert request.result_or_self() == [RequestTimedOut, None]


def test_a_bug_fails_the_whole_request_and_keeps_its_traceback(waiting):
    request, bug = submitted(waiting), ZeroDivisionError()
    request.writes[0].complete(WriteOutcome(None, error=bug))
    request.writes[1].complete(STORED)
    assert bug.__traceback__ is not None
    with pytest.raises(ZeroDivisionError):
        request.result_or_self()
    waiting.count_error.assert_not_called()


def test_an_expected_error_of_the_whole_request_keeps_no_frames(waiting):
    request, error = TwoWrites(), NotLeader("no")
    request.response = Mock(side_effect=error)
    request.submitted(waiting)
    assert error.__traceback__ is None
    with pytest.raises(NotLeader):
        request.result_or_self()


def test_the_message_omits_the_writes_that_were_refused():
    request = TwoWrites()
    request.writes[0].error = StorageFull("full")
    assert [item.partition for item in request.message().partitions] == [1]
