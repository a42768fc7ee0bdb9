"""Sequence numbers of an idempotent producer (P1-P5): each rule, then against a lossy broker."""

from __future__ import annotations

import contextlib
from random import Random

import pytest

from flyq.client.cluster.metadata import PartitionView, TopicView
from flyq.client.partitioner import PARTITIONERS
from flyq.client.producer.batch import Batch
from flyq.client.producer.queues import PartitionQueue
from flyq.client.producer.sequences import MAX_UNACKNOWLEDGED_BATCHES, Identity, Sequencer
from flyq.model.errors import (
    ConnectionLost,
    DeliveryTimeout,
    DeliveryUnknown,
    DuplicateSequence,
    FencedProducer,
    FlyqError,
    NotEnoughReplicas,
    NotLeader,
    OutOfOrderSequence,
    RecordTooLarge,
    RejectedByValidator,
    StorageFailed,
    UnknownProducer,
)
from flyq.records.checks.validation import check_produced
from flyq.records.header import BatchHeader, iter_headers
from flyq.records.reader import read_records
from flyq.storage.producers.sequence_check import NEW, check_sequences
from flyq.storage.producers.state import ProducerTable
from tests.support.clients.accumulator import Rig, numbers, put


@pytest.fixture
def rig() -> Rig:
    made = Rig()
    made.sequencer.set_identity(Identity(7, 0))
    return made


def test_nothing_is_sent_without_a_producer_id() -> None:
    rig = Rig()
    assert not rig.acc.lacks_identity, "an idle producer asks for none"
    rig.put(b"a")
    assert rig.acc.ready(1.0) == [] and rig.acc.lacks_identity and rig.sequencer.identity_to_bump is None
    assert rig.acc.next_wakeup() == 10.0, "only the deadline is left to wait for"
    rig.sequencer.set_identity(Identity(7, 0))
    assert rig.acc.ready(1.0) == [rig.queue] and not rig.acc.lacks_identity
    assert rig.take() == [(7, 0, 0)]


def test_records_fail_when_no_producer_id_is_available() -> None:
    rig = Rig()
    (batch,) = rig.put(b"a")
    assert rig.acc.fail_waiting_for_identity(NotLeader("no")) == [batch]
    assert isinstance(batch.error, NotLeader) and rig.acc.buffered == 0


def test_batches_are_numbered_when_they_are_taken_and_five_at_most(rig: Rig) -> None:
    rig.put(*[b"%d" % i for i in range(8)])
    assert rig.take() == [(7, 0, n) for n in range(MAX_UNACKNOWLEDGED_BATCHES)]
    assert rig.acc.ready(0.0) == [], "one request under way"
    rig.acc.succeeded(rig.queue, 40)
    assert rig.take() == [(7, 0, n) for n in (5, 6, 7)]


def test_retries_keep_their_numbers(rig: Rig) -> None:
    """P4, also when later batches travel with them."""
    batches = rig.put(b"a", b"b")
    first = rig.take()
    assert rig.fail(ConnectionLost(), unknown=True) == []
    rig.put(b"c")
    assert rig.take(1.0) == [*first, (7, 0, 2)]
    assert [batch.attempts for batch in batches] == [2, 2]
    rig.acc.succeeded(rig.queue, 5, [5, 9, 20])
    assert [batch.base_offset for batch in batches] == [5, 9]


def test_sequences_wrap(rig: Rig) -> None:
    rig.put(b"a")
    rig.take()
    rig.acc.succeeded(rig.queue, 0)
    rig.queue.next_sequence = 2**31 - 1
    rig.put(b"b", b"c")
    assert rig.take() == [(7, 0, 2**31 - 1), (7, 0, 0)]


@pytest.mark.parametrize("error", [RejectedByValidator("no"), RecordTooLarge("no")])
def test_sequences_of_unwritten_batches_are_reused(rig: Rig, error: FlyqError) -> None:
    (bad,) = rig.put(b"bad")
    rig.take()
    assert rig.fail(error) == [bad]
    rig.put(b"good")
    assert rig.take() == [(7, 0, 0)]
    assert not rig.sequencer.needs_identity


def test_a_batch_that_ran_out_of_time_leaves_no_gap(rig: Rig) -> None:
    """It was refused each time: what comes after it takes its numbers."""
    rig.put(b"late", now=0.0)
    late, second = *rig.put(b"late2", now=0.0), *rig.put(b"x", now=5.0)
    rig.take()
    rig.fail(NotEnoughReplicas(), now=1.0)
    assert late in rig.acc.expire(10.5)
    assert rig.take(11.0) == [(7, 0, 0)] and not second.done


def test_a_batch_abandoned_with_an_unknown_outcome(rig: Rig) -> None:
    """P5: a newer epoch; what may be in the log is not sent again; what surely is not, is."""
    first, second = *rig.put(b"a", now=0.0), *rig.put(b"b", now=5.0)
    rig.take(5.0)
    rig.fail(ConnectionLost(), unknown=True, now=6.0)
    third = rig.put(b"c", now=6.0)[0]
    assert rig.acc.expire(10.5) == [first, second]
    assert isinstance(first.error, DeliveryTimeout) and isinstance(second.error, DeliveryUnknown)
    assert {b.error.details["outcome"] for b in (first, second) if b.error} == {"unknown"}
    assert rig.acc.lacks_identity and rig.sequencer.identity_to_bump == (7, 0)
    assert rig.acc.ready(11.0) == [] and not third.done
    rig.sequencer.set_identity(Identity(7, 1))
    assert rig.take(11.0) == [(7, 1, 0)]


def test_a_final_refusal_with_an_unknown_outcome(rig: Rig) -> None:
    """Its numbers may be in the log: nothing else gets them."""
    (batch,) = rig.put(b"a")
    rig.take()
    assert rig.fail(StorageFailed("EIO"), unknown=True) == [batch]
    assert isinstance(batch.error, StorageFailed) and batch.error.details == {"outcome": "unknown"}
    rig.put(b"b")
    assert rig.acc.ready(1.0) == [] and rig.acc.lacks_identity
    rig.sequencer.set_identity(Identity(7, 1))
    assert rig.take(1.0) == [(7, 1, 0)]


def test_timeout_while_the_request_is_in_flight(rig: Rig) -> None:
    """The late response decides whether the sequence numbers were used."""
    for late_outcome, following in (("written", (7, 0, 1)), ("refused", (7, 0, 0)), ("lost", None)):
        rig = Rig()
        rig.sequencer.set_identity(Identity(7, 0))
        (batch,) = rig.put(b"a")
        rig.take()
        assert rig.acc.expire(10.5) == [batch]
        rig.put(b"next", now=10.5)
        if late_outcome == "written":
            rig.acc.succeeded(rig.queue, 3)
        else:
            rig.fail(
                NotLeader() if late_outcome == "refused" else ConnectionLost(), unknown=late_outcome == "lost", now=10.5
            )
        assert rig.take(12.0) == ([] if following is None else [following]) or rig.acc.ready(12.0) == []
        assert rig.sequencer.needs_identity == (following is None)


def test_a_forgotten_partition_needs_a_new_producer_id(rig: Rig) -> None:
    """What comes back may have been numbered before; what is remembered goes on."""
    rig.put(b"a")
    rig.take()
    rig.acc.succeeded(rig.queue, 0)
    rig.sequencer.require_new_producer_id()
    rig.put(b"b")
    assert not rig.acc.lacks_identity and rig.take() == [(7, 0, 1)]
    again = rig.acc.topic(rig.topic.view, rig.topic.partitioner)
    put(rig.acc, again, b"c")
    assert rig.acc.ready(0.0) == [] and rig.acc.lacks_identity and rig.sequencer.identity_to_bump is None
    rig.sequencer.set_identity(Identity(8, 0))
    assert [numbers(batch) for batch in rig.acc.take(again.queues[0], 10**5, 0.0)] == [(8, 0, 0)]


@pytest.mark.parametrize("error", [UnknownProducer("gone"), OutOfOrderSequence("gap"), FencedProducer("newer")])
def test_a_broken_sequence(rig: Rig, error: FlyqError) -> None:
    """A batch that was never sent goes out at once under a newer identity, with no visible error."""
    batches = rig.put(b"a", b"b")
    rig.take()
    assert rig.fail(error) == []
    assert rig.acc.ready(9.0) == []
    assert rig.sequencer.identity_to_bump == (None if isinstance(error, FencedProducer) else (7, 0))
    rig.sequencer.set_identity(Identity(8, 0))
    assert rig.take(9.0) == [(8, 0, 0), (8, 0, 1)]
    rig.acc.succeeded(rig.queue, 0)
    assert all(batch.done and batch.error is None for batch in batches)


def test_a_broken_sequence_after_a_lost_response(rig: Rig) -> None:
    batches = rig.put(b"a", b"b")
    rig.take(room=200)
    rig.fail(ConnectionLost(), unknown=True)
    rig.take(1.0)
    assert rig.fail(UnknownProducer("gone"), now=1.0) == [batches[0]]
    assert isinstance(batches[0].error, DeliveryUnknown)
    rig.sequencer.set_identity(Identity(7, 1))
    assert rig.take(9.0) == [(7, 1, 0)]


def test_an_old_duplicate_is_a_success(rig: Rig) -> None:
    batches = rig.put(b"a", b"b")
    rig.take()
    assert rig.fail(DuplicateSequence("old")) == [], "one of the two: each is asked for alone"
    assert rig.take() == [(7, 0, 0)]
    assert rig.fail(DuplicateSequence("old")) == []
    assert rig.take() == [(7, 0, 1)]
    rig.acc.succeeded(rig.queue, 9)
    assert [(b.error, b.base_offset) for b in batches] == [(None, -1), (None, 9)]


def test_partitions_have_their_own_sequences() -> None:
    """And go to a newer identity one by one, each when it has to."""
    rig = Rig()
    view = TopicView("t", 1, (PartitionView(1, 1),) * 2, "", 1 << 20)
    topic = rig.acc.topic(view, PARTITIONERS.get("sticky-key-hash")(Random(1)))
    rig.sequencer.set_identity(Identity(7, 0))
    for partition in (0, 1):
        for _ in range(2):
            put(rig.acc, topic, b"v".ljust(150), partition=partition)
    one, two = topic.queues
    assert [numbers(b) for b in rig.acc.take(one, 300, 0.0)] == [(7, 0, 0)]
    assert [numbers(b) for b in rig.acc.take(two, 300, 0.0)] == [(7, 0, 0)]
    rig.acc.failed(one, UnknownProducer(), unknown=False, now=0.0)
    rig.sequencer.set_identity(Identity(7, 1))
    rig.acc.succeeded(two, 0)
    assert [numbers(b) for b in rig.acc.take(two, 300, 9.0)] == [(7, 0, 1)]
    assert [numbers(b) for b in rig.acc.take(one, 300, 9.0)] == [(7, 1, 0)]
    rig.acc.failed(two, UnknownProducer(), unknown=False, now=9.0)
    assert not rig.sequencer.needs_identity, "there is a newer identity already"
    assert [numbers(b) for b in rig.acc.take(two, 300, 99.0)] == [(7, 1, 0)]


def test_a_partition_of_an_older_identity_does_not_cancel_the_need_for_a_new_producer_id(rig: Rig) -> None:
    rig.put(b"a")
    rig.take()
    rig.sequencer.set_identity(Identity(7, 1))
    rig.sequencer.require_new_producer_id()
    rig.fail(FencedProducer())
    assert rig.sequencer.needs_identity and rig.sequencer.identity_to_bump is None


def test_the_numbers_of_an_older_identity_are_not_reused(rig: Rig) -> None:
    (batch,) = rig.put(b"a")
    rig.take()
    rig.queue.identity, rig.queue.next_sequence = Identity(7, 1), 5
    rig.sequencer.reuse_uncertain_numbers(rig.queue, batch)
    rig.sequencer.close_gap(rig.queue, [batch])
    assert rig.queue.next_sequence == 5


def test_a_sequence_that_must_restart_has_no_numbers_to_reuse(rig: Rig) -> None:
    (batch,) = rig.put(b"a")
    rig.take()
    rig.sequencer.restart_sequence(rig.queue)
    rig.sequencer.reuse_uncertain_numbers(rig.queue, batch)
    assert not rig.queue.uncertain_counts


def test_a_sequence_error_is_final_without_idempotence() -> None:
    rig = Rig(sequencer=None)
    batches = rig.put(b"a")
    rig.acc.take(rig.queue, 10**5, 0.0)
    assert rig.fail(OutOfOrderSequence()) == batches


# -- against a broker -------------------------------------------------------------------------------------


class Broker:
    """A log with the leader's check, which may lose its end, or its memory of producers."""

    def __init__(self) -> None:
        self.batches: list[tuple[BatchHeader, list[bytes]]] = []
        self.table = ProducerTable()
        self.next_pid = 0

    def produce(self, data: bytes) -> list[int]:
        found = check_produced(data)
        places = check_sequences(self.table, found, 0) or [NEW] * len(found)
        for i, (at, header) in enumerate(found):
            if places[i] == NEW:
                places[i] = len(self.batches)
                values = [r.value or b"" for r in read_records(data[at : at + header.size])]
                self.batches.append((header, values))
                self.table.appended(*header[9:12], header.last_offset_delta, places[i], 0)
        return places


class Run:
    """One producer, one partition, one broker, and everything between them that may go wrong."""

    def __init__(self, seed: int, *, forgetful: bool) -> None:
        self.rng = Random(seed)
        self.rig = Rig(delivery_timeout=self.rng.choice((3.0, 30.0)), batch_size=self.rng.choice((200, 700)))
        self.broker = Broker()
        self.forgetful = forgetful
        self.now = 0.0
        self.sent: dict[bytes, Batch] = {}
        self.late: list[bytes] = []
        self.request = b""

    def step(self) -> None:
        self.now += self.rng.choice((0.01, 0.1, 0.5))
        rig = self.rig
        for _ in range(self.rng.randint(0, 3)):
            value = b"%d" % len(self.sent)
            self.sent[value] = rig.put(value, now=self.now)[0]
        if self.late and self.rng.random() < 0.1:  # a frame of a connection that is gone, read at last
            try:
                self.broker.produce(self.late.pop(0))
            except FlyqError:
                self.late.clear()
        if self.forgetful and self.rng.random() < 0.1 and not self.late and not rig.queue.in_flight:
            doubtful = [batch for batch in rig.queue.batches if batch.unknown]
            self.broker.table = self.broker.table if doubtful else ProducerTable()  # P4: never while it may retry
        if rig.acc.lacks_identity and self.rng.random() < 0.5:
            self.identify()
        if rig.queue.in_flight:
            self.respond()
        elif rig.queue in rig.acc.ready(self.now):
            taken = rig.acc.take(rig.queue, self.rng.choice((300, 10**5)), self.now)
            self.request = b"".join(bytes(batch.sealed or b"") for batch in taken)
        rig.acc.expire(self.now)

    def identify(self) -> None:
        before = self.rig.sequencer.identity_to_bump
        if before is None:
            self.broker.next_pid += 1
            before = Identity(self.broker.next_pid, -1)
        self.rig.sequencer.set_identity(Identity(before.producer_id, before.epoch + 1))

    def respond(self) -> None:
        rig, kind = self.rig, self.rng.random()
        data = self.request
        if kind < 0.15:
            self.lose(data, arrives=False)
        elif kind < 0.3:
            self.lose(data, arrives=True)
        elif kind < 0.4:
            rig.acc.failed(rig.queue, NotEnoughReplicas(), unknown=False, now=self.now)
        elif kind < 0.5:
            return  # it takes longer
        else:
            try:
                places = self.broker.produce(data)
            except FlyqError as error:
                rig.acc.failed(rig.queue, error, unknown=False, now=self.now)
            else:
                rig.acc.succeeded(rig.queue, places[0], places)

    def lose(self, data: bytes, *, arrives: bool) -> None:
        if arrives:
            with contextlib.suppress(FlyqError):
                self.broker.produce(data)
        elif self.rng.random() < 0.5:
            self.late = [data]
        self.rig.acc.failed(self.rig.queue, ConnectionLost(), unknown=True, now=self.now)

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.step()
        self.check()

    def check(self) -> None:
        written = [value.rstrip(b".") for _, values in self.broker.batches for value in values]
        write_counts = {value: written.count(value) for value in self.sent}
        for value, batch in self.sent.items():
            if batch.done and batch.error is None:
                assert write_counts[value] == 1, f"{value!r} was acknowledged and is there {write_counts[value]} times"
            elif batch.done and batch.error is not None:
                assert write_counts[value] <= 1, f"{value!r} is there {write_counts[value]} times"
                if batch.error.details.get("outcome") == "not written":
                    assert write_counts[value] == 0, f"{value!r} is there, and was told not to be"
            else:
                assert write_counts[value] <= 1, f"{value!r} is there {write_counts[value]} times"
        order = [int(value) for value in written]
        assert order == sorted(order), "the order of the calls"
        seen = [(h.producer_id, h.producer_epoch, h.base_sequence) for h, _ in self.broker.batches]
        assert len(set(seen)) == len(seen), "I12"


@pytest.mark.parametrize("forgetful", [False, True])
@pytest.mark.parametrize("seed", range(100))
def test_once_and_in_order_whatever_is_lost(seed: int, forgetful: bool) -> None:
    """I12, P5: delayed frames, responses and old frames; brokers that forget an idle producer."""
    run = Run(seed, forgetful=forgetful)
    run.run(150)
    assert run.broker.batches


def test_the_check_can_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the newer epoch, or with one that sends again what may be there, records come twice or go missing."""

    def faulty_reset(self: Sequencer, queue: PartitionQueue, error: FlyqError | None = None) -> list[Batch]:
        queue.stale, self.needs_identity = True, True
        for batch in queue.batches:
            batch.sequence = -1
        return []

    monkeypatch.setattr(Sequencer, "restart_sequence", faulty_reset)
    with pytest.raises(AssertionError, match="times"):
        for seed in range(150):
            Run(seed, forgetful=False).run(150)


def test_headers_are_whole_batches() -> None:
    """`iter_headers` sees what a request of several batches holds."""
    rig = Rig()
    rig.sequencer.set_identity(Identity(1, 0))
    rig.put(b"a", b"b", b"c")
    taken = rig.acc.take(rig.queue, 10**5, 0.0)
    data = b"".join(bytes(batch.sealed or b"") for batch in taken)
    assert [header.base_sequence for _, header in iter_headers(data)] == [0, 1, 2]
