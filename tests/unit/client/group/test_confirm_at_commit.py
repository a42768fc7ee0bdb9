"""With `confirm="commit"`, a window limits the unconfirmed output, and an error names the input that will repeat."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.client.group import confirm_at_commit
from flyq.client.group.confirmation import ConfirmationInputs
from flyq.client.handlers.sends import TrackedSends
from flyq.client.producer.batch import Batch, Delivery
from flyq.model.errors import UnknownTopic
from flyq.model.ids import TopicPartition
from tests.support.waiting import until

INITIAL_WINDOW = 32


class Run:
    """A confirmation with a runner, a session and a blocking producer that only record their calls."""

    def __init__(self):
        self.finished, self.partitions, self.flush = [], {}, Mock()
        runner, session = Mock(), Mock(commit_processed=AsyncMock())
        self.runner = runner
        runner.attempts.finished_sends = self.finished
        session.assignments.by_key = self.partitions
        session.committer.wait_until_idle = AsyncMock()
        settings = Mock(has_blocking_producer=True, producer=Mock(_flush_soon=self.flush))
        inputs = ConfirmationInputs(runner, Mock(), session, settings, Mock())
        self.confirmation = confirm_at_commit.ConfirmAtCommit(inputs, offsets=Mock())
        self.confirmation.begin()
        self.before_commit = session.committer.confirm_output

    def finish(self, count, error=None):
        """Add attempts whose sends have completed."""
        batch = Batch("out", 0, 0.0, 1.0)
        batch.count = 1
        batch.finish(0, error)
        self.finished += [Delivery(batch, 0)] * count


@pytest.fixture
async def run(monkeypatch):
    loop = asyncio.get_running_loop()
    run = Run()
    run.throttle_seconds = 0.0
    monkeypatch.setattr(confirm_at_commit, "writable_at", lambda cluster: loop.time() + run.throttle_seconds)
    yield run
    await run.confirmation.end(1.0)


def partition(number=0, first=5, last=9, **fields):
    defaults = {"tp": TopicPartition("in", number), "has_uncommitted": True}
    return SimpleNamespace(rewind_offset=first, highest_started=last, **defaults | fields)


async def test_a_full_window_stops_polling_and_flushes_once(run):
    run.finish(INITIAL_WINDOW - 1)
    assert run.confirmation.check_room() and run.flush.call_count == 0
    run.finish(1)
    assert [run.confirmation.check_room() for _ in range(2)] == [False, False]
    assert run.flush.call_count == 1


async def test_polled_records_may_start_up_to_twice_the_window(run):
    run.finish(INITIAL_WINDOW + 2)
    assert run.confirmation.room_to_start() == INITIAL_WINDOW - 2
    run.finish(INITIAL_WINDOW)
    assert run.confirmation.room_to_start() == 0


async def test_throttle_time_shrinks_the_window_only_if_output_was_confirmed(run):
    run.throttle_seconds = 1000.0
    await run.before_commit()
    assert run.confirmation.room_to_start() == 2 * INITIAL_WINDOW
    run.finish(INITIAL_WINDOW)
    await run.before_commit()
    assert run.confirmation.room_to_start() == 2


async def test_only_a_commit_with_unconfirmed_output_flushes(run):
    await run.before_commit()
    run.finish(1)
    run.confirmation.on_progress()
    await until(lambda: run.runner.poll_and_dispatch.call_count == 2, "the confirmation")
    assert run.flush.call_count == 0


async def test_output_that_finishes_after_the_flush_of_a_commit_is_flushed_too(run):
    confirmed = run.before_commit()
    run.finish(1)
    assert await confirmed is None and run.flush.call_count == 1


@pytest.mark.parametrize(
    "others", [[], [partition(tp=None)], [partition(has_uncommitted=False)], [partition(first=-1)], [partition(last=4)]]
)
async def test_a_failed_send_names_its_topic_and_only_the_input_that_will_repeat(run, others):
    run.partitions.update(enumerate([partition(1), *others]))
    run.finish(1, UnknownTopic("missing"))
    error = await run.before_commit()
    assert error.message.endswith(
        "missing; it was sent to topic 'out'; the input that will repeat is in-1 offsets 5 to 9"
    )


async def test_an_unknown_topic_and_no_input_are_left_out(run):
    async def send():
        raise UnknownTopic("missing")

    run.finished.append(TrackedSends(None, False, 0.0, [asyncio.ensure_future(send())]))
    assert (await run.before_commit()).message.endswith("missing")


async def test_many_partitions_are_counted(run):
    run.partitions.update(enumerate(map(partition, range(23))))
    run.finish(1, UnknownTopic("missing"))
    assert (await run.before_commit()).message.endswith("in-19 offsets 5 to 9, those of 3 more partitions")
