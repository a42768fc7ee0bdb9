"""A signal handler or finalizer may raise, or use the client, at every call and return inside a call of `flyq.sync`."""

from __future__ import annotations

import gc
import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from flyq import TopicPartition, sync
from flyq.model import errors as e
from flyq.sync.background import current
from tests.support.timeouts import HANG_SECONDS, LONG_MS

pytestmark = pytest.mark.slow

PACKAGE = str(Path(sync.__file__).parent)
GROUP = {"auto_offset_reset": "earliest", "max_poll_records": 3}


class Interrupt(BaseException):
    pass


class Point:
    """Acts at the call or return with this number, counting those in `flyq/sync` and in the functions that it calls."""

    def __init__(self, number, action):
        self.left, self.action = number, action

    @contextmanager
    def armed(self):
        with suppress(Interrupt):
            gc.disable()  # Python would ignore an exception in the finalizer of an unrelated object
            sys.setprofile(self._on_event)
            try:
                yield
            finally:
                sys.setprofile(None)
                gc.enable()

    def _on_event(self, frame, event, _):
        # No signal handler runs between a `return` or `yield` and its receiver. This test skips that moment only where
        # it hands over a record: to the application, and from an interpreted cursor.
        is_handover = event == "return" and not in_package(frame.f_back)
        is_in_cursor = event == "return" and frame.f_code.co_qualname in ("Cursor.take", "Cursor.__next__")
        only_checks_types = frame.f_globals["__name__"] == "flyq.client.arguments"
        only_examines_log_handlers = frame.f_code.co_name in ("_referents", "_is_of_client")
        if in_package(frame) and not (is_handover or is_in_cursor or only_checks_types or only_examines_log_handlers):
            self.left -= 1
            if self.left == -1:
                self.action()


def in_package(frame):
    while frame is not None and not frame.f_code.co_filename.startswith(PACKAGE):
        if frame.f_code.co_filename.startswith("<frozen importlib"):  # its callbacks cannot raise
            return False
        frame = frame.f_back
    return frame is not None


def interrupt():
    raise Interrupt


def points(action):
    """Yield a `Point` for each number, until a round ends before its point."""
    for number in itertools.count():
        point = Point(number, action)
        with sync.timeout(HANG_SECONDS):
            yield point
        if point.left >= 0:
            assert number > 0
            return


@pytest.fixture(params=["raise", "re-enter", "re-enter and raise"])
def then(request):
    """Turns a nested use of the client into the action at each point."""

    def action_of(nested):
        def action():
            if "re-enter" in request.param:
                nested()
            if "raise" in request.param:
                interrupt()

        return action

    return action_of


def stored(client, topic):
    partition = TopicPartition(topic, 0)
    with client.consumer(topic, auto_offset_reset="earliest") as consumer, sync.timeout(HANG_SECONDS):
        end, values = consumer.end_offsets([partition])[partition], []
        while consumer.position(partition) < end:
            values += [record.value for record in consumer.getmany(timeout_ms=100).get(partition, ())]
    return values


def fill(client, topic, count):
    with client.producer(batch_size=1024) as producer:
        assert producer.send_many(topic, [b"%d" % number for number in range(count)]).first_error is None


SENDS = {
    "send": lambda producer, topic, value: producer.send(topic, value),
    "send_nowait": lambda producer, topic, value: producer.send_nowait(topic, value),
    "send_and_wait": lambda producer, topic, value: producer.send_and_wait(topic, value),
    "send_many": lambda producer, topic, value: producer.send_many(topic, [value]),
    "result": lambda producer, topic, value: producer.send(topic, value).result(),
    "full buffer": lambda producer, topic, value: producer.send(topic, value.ljust(7000)),
    "flush": lambda producer, topic, value: (producer.send(topic, value).add_done_callback(id), producer.flush()),
}


@pytest.mark.extended_except("and raise")
@pytest.mark.parametrize("method", SENDS)
def test_sending(client, topic, then, method):
    numbers, accepted, nested = itertools.count(), [], []

    def send_nested():
        producer.send(topic, b"nested %d" % len(nested))
        producer.flush()
        nested.append(b"nested %d" % len(nested))

    with client.producer(buffer_memory=10_000) as producer:
        for point in points(then(send_nested)):
            accepted.append(next(numbers))
            producer.send(topic, (b"%d" % accepted[-1]).ljust(7000))
            number = next(numbers)
            with point.armed():
                SENDS[method](producer, topic, b"%d" % number)
                accepted.append(number)
            accepted.append(next(numbers))
            later, done = producer.send(topic, b"%d" % accepted[-1]), threading.Event()
            later.add_done_callback(lambda _, done=done: done.set())
            assert done.wait(HANG_SECONDS), "the loop was not woken"
            producer.flush()
            assert producer.buffered_bytes == 0
    values = stored(client, topic)
    found = [int(value) for value in values if value not in nested]
    assert [value for value in values if value in nested] == nested
    assert found == sorted(set(found)) and set(accepted) <= set(found)


@pytest.mark.heavy
def test_connecting_and_closing(client, address, topic, then):
    accepted = []

    def send_nested():
        with suppress(e.ClientClosed):
            producer.send(topic, b"nested")
            accepted.append(b"nested")

    for point in points(then(send_nested)):
        own = sync.connect(address)
        producer = own.producer()
        with point.armed():
            producer.send(topic, b"first")
            accepted.append(b"first")
            own.close()
        own.close()
    values = stored(client, topic)
    assert all(values.count(value) >= accepted.count(value) for value in (b"first", b"nested"))


def take(consumer, method, iterators, found):
    if method == "getone":
        found.append(consumer.getone())
    elif method == "getmany":
        for records in consumer.getmany(timeout_ms=LONG_MS).values():
            found += records
    elif method == "batches":
        iterators.append(consumer.batches())
        found += next(iterators[-1]).records
    else:
        iterators.append(iter(consumer))
        found.append(next(iterators[-1]))
        found.append(next(iterators[-1]))


@pytest.mark.extended_except("and raise")
@pytest.mark.parametrize("fetched", [True, False], ids=["fetched", "from the loop"])
@pytest.mark.parametrize("method", ["getone", "getmany", "batches", "for"])
def test_reading(client, topic, then, method, fetched):
    fill(client, topic, 3000)
    partition, found, iterators = TopicPartition(topic, 0), [], []

    def commit_nested():
        """A handler for SIGTERM typically commits. That must not cover records that the application lacks."""
        consumer.commit()
        assert consumer.committed()[partition].offset == len(found)
        with suppress(e.UsageError):  # while the outer call is waiting
            found.append(consumer.getone())

    with client.consumer(topic, group_id=topic, **GROUP) as consumer:
        for point in points(then(commit_nested)):
            found.append(consumer.getone())
            if not fetched:
                consumer.position(partition)  # closes the cursor
            with point.armed():
                take(consumer, method, iterators, found)
            assert consumer.position(partition) == len(found)
        if method in ("getmany", "batches"):
            consumer.commit()
    assert sorted(record.offset for record in found) == list(range(len(found)))
    assert client.admin.group_offsets(topic)[partition].offset == len(found)


@pytest.mark.extended_except("and raise")
def test_committing(client, topic, then):
    fill(client, topic, 3000)
    partition, count = TopicPartition(topic, 0), 0
    with client.consumer(topic, group_id=topic, enable_auto_commit=False, **GROUP) as consumer:
        for point in points(then(consumer.commit)):
            batch = next(consumer.batches())
            assert batch.records[0].offset == count
            count += len(batch.records)
            with point.armed():
                batch.commit()
                consumer.commit()
            consumer.commit()
            assert consumer.committed()[partition].offset == count


@pytest.mark.heavy
def test_transactions(client, topic, then):
    """Each input record is copied exactly once, wherever its transaction is interrupted."""
    fill(client, topic, 3000)
    client.admin.create_topics([output := f"{topic}-out"])

    def nested():
        with suppress(e.UsageError):  # outside the block
            producer.send(output, b"nested")
        producer.flush()

    def copy(record):
        with producer.transaction() as transaction:
            transaction.add_offsets(consumer)
            producer.send(output, record.value)

    with (
        client.producer(transactional_id=topic) as producer,
        client.consumer(topic, group_id=topic, enable_auto_commit=False, **GROUP) as consumer,
    ):
        copy(consumer.getone())
        for point in points(then(nested)):
            transaction, record = producer.transaction(), consumer.getone()
            with point.armed(), transaction:
                transaction.add_offsets(consumer)
                producer.send(output, record.value)
            with pytest.raises(e.UsageError, match="sends only inside"):
                producer.send(output, b"stray")
            with producer.transaction():  # waits for the outcome, which may rewind the consumer
                pass
            if transaction.state != "committed" and consumer.position(TopicPartition(topic, 0)) != record.offset:
                assert transaction._token is None  # the same as an exception just before the `with` statement
                copy(record)
            copy(consumer.getone())
        [committed] = consumer.committed().values()
    assert [int(value) for value in stored(client, output) if value != b"nested"] == list(range(committed.offset))


@pytest.mark.heavy
def test_queues(client, topic, then):
    fill(client, topic, 3000)
    taken, iterators = [], []

    def accept(job):
        with suppress(e.UsageError):  # an interrupted call has accepted it
            job.accept()

    def nested():
        taken.append(next(iter(worker)))
        taken[-1].accept()

    with client.worker(topic, group_id=topic) as worker:
        for point in points(then(nested)):
            before = len(taken)
            iterators.append(iter(worker))
            with point.armed():
                taken.append(job := next(iterators[-1]))
                job.accept()
            for job in taken[before:]:
                accept(job)
            assert worker.stats()["running"] == 0, "a job that the application never received is still locked"
    offsets = [job.record.offset for job in taken]
    assert len(set(offsets)) == len(offsets) and {job.attempt for job in taken} == {1}


def test_another_threads_commit_omits_records_that_the_reader_has_not_taken(client, topic, monkeypatch):
    fill(client, topic, 10)
    with client.consumer(topic, group_id=topic, **GROUP) as consumer, ThreadPoolExecutor(1) as pool:
        consumer.getone()

        def once_the_result_is_there():
            monkeypatch.undo()
            pool.submit(consumer.commit).result()
            interrupt()

        monkeypatch.setattr(current().callbacks, "catch_up", once_the_result_is_there)
        with pytest.raises(Interrupt):
            consumer.getmany(timeout_ms=LONG_MS)
        assert [offset.offset for offset in consumer.committed().values()] == [1]


def test_a_time_limit_ends_with_its_block(then):
    for point in points(then(lambda: None)):
        with point.armed(), sync.timeout(0):
            pass
        assert sync.deadline.seconds_left() > 0


def test_a_second_exception_during_the_cleanup_skips_nothing(client, topic, monkeypatch):
    fill(client, topic, 10)
    with client.consumer(topic, group_id=topic, **GROUP) as consumer:
        consumer.getone()

        def twice():
            monkeypatch.setattr(current(), "wake", interrupt)
            interrupt()

        monkeypatch.setattr(current().callbacks, "catch_up", twice)
        with pytest.raises(Interrupt):
            consumer.getmany(timeout_ms=LONG_MS)
        monkeypatch.undo()
        assert consumer.getone().offset == 1
