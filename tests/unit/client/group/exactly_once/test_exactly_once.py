"""What an exactly-once run keeps of a handler's output, and what it does with that output after an abort."""

from contextvars import copy_context
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.client.group.exactly_once.driver import ExactlyOnce, _TooManyRejections
from flyq.client.group.exactly_once.output_series import OutputSeries
from flyq.client.group.exactly_once.outputs import Output, RecordOutput
from flyq.client.group.run.confirmation import ConfirmationInputs
from flyq.client.handler_batches import batch_of
from flyq.client.handlers.call import Call, Series
from flyq.client.records import ConsumerRecord
from flyq.client.settings import ProducerSettings
from flyq.model import errors as e
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB

BUFFER_MEMORY, LARGE = 100 * KIB, 20 * KIB
REFUSAL = e.KeyRequired("no key")
UNDELIVERED = e.DeliveryTimeout("late", {"outcome": "unknown"})


def record(offset):
    return ConsumerRecord("in", 0, offset, 1, None, b"v", leader_epoch=offset)


def entry(size=100, **fields):
    return RecordOutput(5, 0, (), size, **{"record": record(5)} | fields)


def dead_letter():
    return entry(record=None, rejection=e.KeyRequired("an earlier record has no key"))


class Endless(Series):
    def advance(self, call):
        return True


class Run:
    """A confirmation whose runner, session and producer only record their calls."""

    def __init__(self, dead_letter_topic="dead"):
        self.runner, self.offsets, self.events = Mock(), Mock(), Mock()
        self.write_dead_letter = AsyncMock()
        self.producer = Mock(run=None, failed_topic="out", settings=ProducerSettings(buffer_memory=BUFFER_MEMORY))
        self.producer.cluster.settings.request_timeout_ms = 30_000
        inputs = ConfirmationInputs(
            self.runner,
            Mock(events=self.events),
            Mock(undecided=None),
            Mock(dead_letter_topic=dead_letter_topic),
            Mock(write=self.write_dead_letter),
        )
        self.confirmation = ExactlyOnce(inputs, producer=self.producer, offsets=self.offsets)
        self.owned = Mock(tp=TopicPartition("in", 0), unbatched_until=-1)

    def handle(self, *calls):
        """Run a series of attempts, each an input and the size of its output. Return the output that is kept."""
        tracker = self.owned.tracker = self.confirmation.new_tracker(self.owned)
        tracker.added(0)  # an unfinished record keeps the output in the tracker
        series = OutputSeries(Endless(), self.confirmation._target, tracker)
        call, context = Call(record(0), 1, 1), copy_context()
        context.run(series.begin, call)
        for call.record, call.sends.size in calls:
            call.sends.records = ["a send"] if call.sends.size else None
            if not context.run(series.advance, call):
                break
        return list(tracker.early.values())

    async def abort(self, cause, *entries, write_failed=True, details=None, failure=None):
        """Abort a transaction with these entries, and return what happens to them."""
        output = Output()
        output.records = {self.owned: list(entries)} if entries else {}
        output.count, output.size = sum(not it.rejection for it in entries), sum(it.size for it in entries)
        transaction = SimpleNamespace(
            _error=cause, _abort_error=lambda: failure or e.TransactionAborted("aborted", details)
        )
        is_kept = await self.confirmation._recover(transaction, output, write_failed=write_failed)
        assert self.offsets.rewind_partitions.called != is_kept
        if not is_kept:
            return "read again"
        if self.runner.request_stop.called:
            return self.runner.set_error.call_args.args[0].message
        return "dead letter" if self.write_dead_letter.called else "written again"

    async def time_out(self, times, cause, *entries):
        details = None if cause else {"cause": "timeout"}
        return [await self.abort(cause, *entries, details=details) for _ in range(times)][-1]


async def test_a_series_ends_when_its_output_fills_the_buffer():
    kept = Run().handle((record(1), 0), (record(2), 10), (record(3), BUFFER_MEMORY), (record(4), 10))
    assert [each.offset for each in kept] == [2, 3]


@pytest.mark.parametrize("topic", ["dead", None])
async def test_the_input_is_kept_only_if_it_can_become_a_dead_letter(topic):
    single, batch = Run(topic).handle((record(1), 10), (batch_of([record(2), record(4)]), 10))
    assert (single.record, single.batch_end) == (record(1) if topic else None, None)
    assert (batch.record, batch.offset, batch.batch_end, batch.leader_epoch) == (None, 2, 4, 4)


@pytest.mark.parametrize(
    ("cause", "outcome"),
    [(_TooManyRejections(), "written again"), (e.NotLeader(), "read again"), (REFUSAL, "dead letter")],
)
async def test_the_cause_of_an_abort_decides_about_its_output(cause, outcome):
    assert await Run().abort(cause, entry()) == outcome


@pytest.mark.parametrize(
    ("cause", "entries", "write_failed"),
    [(REFUSAL, [entry()], False), (REFUSAL, [], True), (OSError(), [entry()], True)],
)
async def test_a_permanent_error_that_no_output_has_caused_ends_the_run(cause, entries, write_failed):
    with pytest.raises(e.TransactionAborted):
        await Run().abort(cause, *entries, write_failed=write_failed)


async def test_a_fenced_producer_does_not_recover():
    with pytest.raises(e.FencedProducer):
        await Run().abort(e.NotLeader(), entry(), failure=e.FencedProducer())


async def test_the_search_for_a_rejected_record_is_reported_once():
    run = Run()
    for count, outcome in (8, "written again"), (4, "written again"), (1, "dead letter"), (1, "dead letter"):
        assert await run.abort(REFUSAL, *(entry() for _ in range(count))) == outcome
    assert run.events.emit.call_count == 1


async def test_a_rejected_batch_is_read_again_as_single_records():
    run = Run()
    for end in (9, 7):
        assert await run.abort(REFUSAL, entry(record=None, batch_end=end)) == "read again"
        assert run.owned.unbatched_until == 9


async def test_a_run_stops_at_a_record_that_cannot_become_a_dead_letter():
    assert "no key; the record is not committed" in await Run().abort(REFUSAL, entry(record=None))
    assert "does not seem to be the cause" in await Run().abort(e.NotAuthorized(), entry())
    run = Run()
    run.write_dead_letter.side_effect = e.RecordTooLarge("too large")
    assert "its dead letter was rejected too: too large" in await run.abort(REFUSAL, entry())


async def test_records_that_cannot_be_separated_get_no_dead_letter():
    run = Run()
    await run.abort(REFUSAL, entry(), entry())
    assert "does not seem to be the cause" in await run.abort(REFUSAL, entry(), entry())


@pytest.mark.parametrize(
    ("topic", "entries", "outcome"),
    [
        ("dead", lambda: [dead_letter(), entry()], "a dead letter was rejected too"),
        ("dead", lambda: [entry(), entry()], "written again"),
        ("out", lambda: [dead_letter(), entry(), entry()], "written again"),
    ],
)
async def test_only_the_rejection_of_a_dead_letter_stops_the_run(topic, entries, outcome):
    run = Run()
    run.producer.failed_topic = topic
    assert outcome in await run.abort(REFUSAL, *entries())


@pytest.mark.parametrize(("cause", "setting"), [(None, "transaction_timeout_ms"), (UNDELIVERED, "delivery_timeout_ms")])
async def test_large_output_that_times_out_three_times_is_rejected(cause, setting):
    run, large = Run(), entry(LARGE)
    assert await run.time_out(2, cause, large) == "written again"
    assert await run.time_out(1, cause, large) == "dead letter"
    assert f"raise {setting}" in large.rejection.message


async def test_a_batch_that_times_out_three_times_is_read_again():
    assert await Run().time_out(3, None, entry(LARGE, record=None, batch_end=9)) == "read again"


async def test_a_record_is_not_blamed_while_its_partition_is_unavailable():
    unwritten = e.DeliveryTimeout("late", {"outcome": "not written"})
    assert await Run().time_out(10, unwritten, entry(LARGE)) == "written again"


async def test_a_timeout_is_blamed_on_a_dead_letter_only_if_that_is_most_of_the_output():
    letter = dead_letter()
    assert await Run().time_out(3, None, letter, entry(LARGE)) == "dead letter"
    letter.size = 2 * LARGE
    assert "its dead letter timed out too" in await Run().time_out(3, None, letter, entry(LARGE))
