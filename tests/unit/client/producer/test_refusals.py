"""An invalid record fails alone, and the others of its batch are stored once and in order (P7)."""

import contextlib
from random import Random

import pytest

from flyq.client.producer.batch import Delivery
from flyq.client.producer.sequences import Identity, Sequencer, TransactionSequencer, looks_like_retry
from flyq.model import errors as e
from flyq.model.plugin_status import FAILURE
from flyq.model.refusals import OTHERS, message_without_position, refused_records, rejected
from flyq.records.checks.validation import check_produced
from flyq.records.formats.compression import codec_number
from flyq.records.header import iter_headers
from flyq.records.reader import read_records
from flyq.security.validation.validators import chain_of
from flyq.storage.producers.sequence_check import NEW, check_sequences
from flyq.storage.producers.state import ProducerTable
from tests.support.clients.accumulator import Rig, put

NAMING = ["all", "first", "none"]


class Partition:
    """A producer and its leader, which requires keys while `validates` is set, and names `naming` invalid records."""

    def __init__(self, naming="all", **settings):
        self.rig = Rig(**{"batch_size": 10**5, "delivery_timeout": 1000.0, **settings})
        self.acc, self.queue = self.rig.acc, self.rig.queue
        self.naming, self.validates = naming, True
        self.batches, self.table = [], ProducerTable()
        self.deliveries, self.is_valid = [], []
        self.now, self.epochs, self.sent_records = 0.0, 0, 0

    def send(self, pattern):
        """Send a valid record for each dot, and an invalid one for each x."""
        for mark in pattern:
            key, number = b"k" if mark == "." else None, len(self.deliveries)
            value = b"%d" % number
            batch = put(self.acc, self.rig.topic, value, self.now, key=key, headers=[("n", value)], timestamp=number)
            self.deliveries.append(Delivery(batch, len(batch.values) - 1))
            self.is_valid.append(mark == ".")

    def request(self, room=10**6):
        self.now += 2
        if self.acc.lacks_identity:
            self.epochs += 1
            self.rig.sequencer.set_identity(Identity(7, self.epochs))
        batches = self.acc.take(self.queue, room, self.now) if self.acc.ready(self.now) else []
        self.sent_records += sum(batch.count for batch in batches)
        return b"".join(batch.sealed for batch in batches)

    def append(self, data):
        found = check_produced(data, transactional=isinstance(self.acc.sequencer, TransactionSequencer))
        try:
            if self.validates:
                chain_of("key-required").check("t", data, found)
        except e.RejectedByValidator as error:
            for key in {"all": (), "first": [OTHERS], "none": [OTHERS, "record"]}[self.naming]:
                error.details.pop(key, None)
            raise
        offsets = check_sequences(self.table, found, 0) or [NEW] * len(found)
        for index, (position, header) in enumerate(found):
            if offsets[index] == NEW:
                offsets[index] = self.store(header, read_records(data[position : position + header.size]))
        return offsets

    def store(self, header, records):
        offset = sum(len(each) for _, each in self.batches)
        self.batches.append((header, list(records)))
        if header.producer_id >= 0:
            self.table.appended(*header[9:12], header.last_offset_delta, offset, 0)
        return offset

    def truncate(self, count):
        """A new leader has only the first `count` batches."""
        kept, self.batches, self.table = self.batches[:count], [], ProducerTable()
        for header, records in kept:
            self.store(header, records)

    def respond(self, data):
        try:
            offsets = self.append(data)
        except e.FlyqError as error:
            self.acc.failed(self.queue, error, unknown=False, now=self.now)
        else:
            self.acc.succeeded(self.queue, offsets[0], offsets)

    def lose(self, data=b""):
        with contextlib.suppress(e.FlyqError):
            self.append(data)
        self.acc.failed(self.queue, e.ConnectionLost(), unknown=True, now=self.now)

    def finish(self):
        """Return a dot for each stored record, an x for each refused one, and a question mark for other errors."""
        while data := self.request():
            self.respond(data)
        assert self.acc.is_idle and self.acc.buffered == 0
        records = [record for _, each in self.batches for record in each]
        stored = [int(record.value) for record in records]
        assert stored == sorted(set(stored)), "records are duplicated or reordered"
        assert [(r.timestamp, list(r.headers)) for r in records] == [(n, [("n", b"%d" % n)]) for n in stored]
        marks = ""
        for number, delivery in enumerate(self.deliveries):
            if (error := delivery.exception()) is None:
                assert stored[delivery.result().offset :][:1] == [number], "an acknowledged record is lost"
            else:
                assert number not in stored or error.details.get("outcome") == "unknown"
            marks += "." if error is None else "x" if isinstance(error, e.RejectedByValidator) else "?"
        return marks


@pytest.mark.parametrize("naming", NAMING)
@pytest.mark.parametrize("pattern", ["x", "x.", ".x", "xx", "..x..xx...x.", "." * 60 + "x" + "." * 60])
@pytest.mark.parametrize(
    "settings", [{}, {"batch_size": 400}, {"sequencer": None}, {"codec": codec_number("zstd")}], ids=str
)
def test_only_invalid_records_fail(naming, pattern, settings):
    partition = Partition(naming, **settings)
    partition.send(pattern)
    assert partition.finish() == pattern and partition.epochs <= 1


def test_a_broker_that_names_all_invalid_records_needs_one_further_request():
    partition = Partition()
    partition.send("..x" * 50)
    assert partition.finish() == "..x" * 50 and partition.sent_records == 150 + 100
    assert [partition.deliveries[n].exception().details for n in (2, 5)] == [
        {"validator": "key-required", "record": n} for n in (2, 5)
    ]


@pytest.mark.parametrize("naming", NAMING)
@pytest.mark.parametrize("count", [30, 300])
def test_the_work_is_linear_if_every_record_is_invalid(naming, count):
    partition = Partition(naming)
    partition.send("x" * count)
    assert partition.finish() == "x" * count and partition.sent_records <= 6 * count


def test_refusals_are_progress():
    partition = Partition("first", delivery_timeout=10.0, expires_on_stall=True)
    partition.send("x" * 20 + ".")
    while data := partition.request():
        partition.respond(data)
        assert partition.acc.expire(partition.now) == []
    assert partition.now > 20 and partition.finish() == "x" * 20 + "."


def test_a_failing_validator_fails_the_batch_at_once():
    partition = Partition()
    partition.send("...")
    partition.request()
    error = e.RejectedByValidator("no file", {"validator": "python:a", FAILURE: "no file"})
    partition.acc.failed(partition.queue, error, unknown=False, now=0.0)
    assert partition.finish() == "xxx"


def test_a_transaction_resends_nothing():
    sequencer = TransactionSequencer()
    sequencer.begin(Identity(7, 0))
    partition = Partition(sequencer=sequencer)
    partition.send(".x.")
    assert partition.finish() == "xxx" and partition.sent_records == 3


def test_a_sequence_error_is_the_error_of_a_transaction():
    sequencer = TransactionSequencer()
    sequencer.begin(Identity(7, 0))
    partition = Partition(sequencer=sequencer)
    partition.send(".")
    partition.request()
    partition.acc.failed(partition.queue, e.FencedProducer(), unknown=False, now=0.0)
    assert isinstance(partition.deliveries[0].exception(), e.FencedProducer)


def test_positions_are_not_applied_to_the_batch_behind_an_expired_one():
    partition = Partition(delivery_timeout=10.0)
    partition.send("x.")
    partition.queue.close_batch()
    partition.now = 5.0
    partition.send("..")
    data = partition.request()
    assert len(partition.acc.expire(10.5)) == 1
    partition.respond(data)
    assert partition.finish() == "??.."


def test_the_positions_of_missing_keys_are_not_applied_until_their_batch_is_sent_alone():
    partition = Partition()
    partition.send("..")
    partition.queue.close_batch()
    partition.send("x.x")
    refusal = e.KeyRequired("no key", {"records": [0, 2]})
    partition.request()
    assert partition.acc.failed(partition.queue, refusal, unknown=False, now=partition.now) == []
    partition.respond(partition.request())
    partition.request()
    partition.acc.failed(partition.queue, refusal, unknown=False, now=partition.now)
    assert partition.finish() == "..?.?"


def test_a_refusal_with_an_unknown_outcome_resends_nothing():
    partition = Partition()
    partition.send(".x.")
    partition.request()
    partition.acc.failed(partition.queue, rejected("rule", "t", 1, "is wrong"), unknown=True, now=partition.now)
    assert partition.finish() == "xxx" and partition.sent_records == 3


def test_the_refusal_of_an_expired_batch_is_ignored():
    partition = Partition(delivery_timeout=10.0)
    partition.send("x.")
    data = partition.request()
    partition.acc.expire(10.5)
    partition.respond(data)
    partition.send(".")
    assert partition.finish() == "??."


def lose_two_batches(first, second, *, are_written=False, **settings):
    partition = Partition(**settings)
    partition.send(first)
    partition.queue.close_batch()
    partition.send(second)
    partition.validates = not are_written
    partition.lose(partition.request())
    partition.validates = True
    return partition


@pytest.mark.parametrize(("first", "second"), [(".x.", "..."), ("x", ".."), ("xx", "x.."), ("xx", ".."), (".x", ".x")])
def test_valid_records_are_stored_after_a_lost_refusal(first, second):
    partition = lose_two_batches(first, second)
    assert partition.finish() == first + second and partition.epochs == 1


def test_a_batch_that_was_stored_before_the_rule_is_not_stored_again():
    partition = lose_two_batches(".x.", "..", are_written=True)
    partition.queue.close_batch()
    partition.send("..")
    assert partition.finish() == "?x???.."


def test_a_batch_that_would_look_like_a_retry_does_not_reuse_the_sequence():
    partition = lose_two_batches("x", ".", are_written=True)
    assert partition.finish() == "x?"


def test_an_old_duplicate_does_not_acknowledge_the_batch_that_reuses_its_sequence():
    partition = lose_two_batches(".x", "")
    partition.respond(partition.request())
    partition.request()
    partition.acc.failed(partition.queue, e.DuplicateSequence(), unknown=False, now=partition.now)
    assert partition.finish() == "?x"
    assert isinstance(partition.deliveries[0].exception(), e.DeliveryUnknown)


def test_a_producer_without_idempotence_resends_the_valid_records_after_a_lost_refusal():
    assert lose_two_batches(".x", ".", sequencer=None).finish() == ".x."


def test_a_stored_part_shows_that_the_batches_behind_it_were_not_written():
    partition = lose_two_batches(".x", "x.")
    assert partition.finish() == ".xx."
    assert [partition.deliveries[n].exception().details.get("outcome") for n in (1, 2)] == ["unknown", None]


def test_a_batch_is_not_taken_for_the_retry_of_a_part_whose_response_was_lost():
    partition = lose_two_batches("xxx", "..", naming="first")
    for _ in ("both batches", "the first alone"):
        partition.respond(partition.request())
    partition.validates = False
    partition.lose(partition.request())
    partition.validates = True
    assert partition.finish() == "xxx??"


def test_a_part_that_was_only_refused_leaves_its_count_to_the_next_batch():
    assert lose_two_batches("xx", ".", naming="first").finish() == "xx."


def test_a_batch_that_was_never_sent_is_not_divided():
    partition = lose_two_batches("xx", "")
    partition.send("..")
    assert partition.finish() == "xx.." and len(partition.batches) == 1


def test_the_batches_behind_a_part_in_flight_wait_for_its_outcome():
    partition = lose_two_batches(".x", "..")
    for _ in ("both batches", "the first alone"):
        partition.respond(partition.request())
    part = partition.request()
    assert not looks_like_retry(partition.queue)
    partition.respond(part)
    assert partition.finish() == ".x.."


def test_the_sequence_does_not_restart_while_the_last_part_is_in_flight():
    partition = lose_two_batches(".x", "")
    partition.respond(partition.request())
    partition.request()
    partition.rig.sequencer.restart_if_unresolvable(partition.queue)
    assert not partition.rig.sequencer.needs_identity


def run_with_faults(seed, *, rules_change):
    """Requests and responses are lost or late, leaders lose what they have not acknowledged, and records expire."""
    random = Random(seed)
    timeout = random.choice([20.0, 1000.0]) if rules_change else 1000.0
    partition = Partition(random.choice(NAMING), batch_size=random.choice([250, 600]), delivery_timeout=timeout)
    late, acknowledged = [], 0
    for _ in range(60):
        partition.send(random.choices(".x", [4, 1], k=random.choice([0, 0, 1, 2, 5])))
        if rules_change and random.random() < 0.3:
            partition.validates = not partition.validates
        data = partition.request(random.choice([600, 10**6]))
        if late and random.random() < 0.2:
            with contextlib.suppress(e.FlyqError):
                partition.append(late.pop(0))
        if random.random() < 0.3:
            partition.acc.expire(partition.now)
        if data and (fault := random.random()) < 0.4:
            partition.lose(data if fault < 0.25 else b"")
            late += [data] * (fault > 0.3)
        elif data:
            partition.respond(data)
            acknowledged = len(partition.batches)
        if random.random() < 0.1:
            partition.truncate(acknowledged)
            late.clear()
    return partition, partition.finish()


@pytest.mark.parametrize("rules_change", [False, True])
@pytest.mark.parametrize("seed", range(25))
def test_once_and_in_order_whatever_is_lost(seed, rules_change):
    partition, marks = run_with_faults(seed, rules_change=rules_change)
    assert "." in marks and not any(mark == "x" for mark, ok in zip(marks, partition.is_valid, strict=True) if ok)


def test_the_check_can_fail(monkeypatch):
    monkeypatch.setattr(Sequencer, "restart_if_unresolvable", lambda self, queue: [])
    with pytest.raises(AssertionError, match="lost"):
        for seed in range(200):
            run_with_faults(seed, rules_change=True)


@pytest.mark.parametrize("details", [{"record": 9}, {"record": -1}, {"record": True}, {"record": "1", OTHERS: [1]}])
def test_invalid_positions_of_a_plugin_are_ignored(details):
    assert refused_records(e.RejectedByValidator("no", {"validator": "v", **details}), "t", 3) == {}


def test_each_record_gets_a_message_that_is_true_of_it():
    error = e.InvalidBatch("record 0 of a batch has timestamp 5", {"timestamps": [0, 2]})
    first, other = refused_records(error, "t", 3).values()
    assert message_without_position(first) == "the record has timestamp 5" and "5" not in other.message
    keyless = e.KeyRequired("record 0 of a batch has no key, nor do 2 more; compacted topics require keys")
    assert message_without_position(keyless) == "the record has no key; compacted topics require keys"


def test_the_list_of_invalid_records_is_small_in_relation_to_the_batch():
    partition = Partition()
    partition.send("x" * 1000)
    data = partition.request()
    with pytest.raises(e.RejectedByValidator) as caught:
        chain_of("key-required").check("t", data, iter_headers(data))
    assert 100 < len(caught.value.details[OTHERS]["has no key"]) <= 100 + len(data) // 24
