"""Consuming from threads."""

from __future__ import annotations

import itertools
import threading
import time

import pytest

from flyq import TopicPartition, sync
from flyq.model import errors as e
from tests.support.timeouts import HANG_SECONDS


@pytest.fixture
def filled(client: sync.Client, topic: str) -> str:
    """A topic with the values 0 to 999 in small batches."""
    with client.producer() as producer:
        for start in range(0, 1000, 40):
            producer.send_many(topic, [b"%d" % i for i in range(start, start + 40)])
    return topic


def numbers(values: list[bytes | None]) -> list[int]:
    return [int(value or b"-1") for value in values]


def test_every_way_to_read(client: sync.Client, filled: str) -> None:
    tp = TopicPartition(filled, 0)
    with client.consumer(filled, auto_offset_reset="earliest") as consumer:
        assert consumer.assignment == {tp}
        found = [record.value for record in itertools.islice(consumer, 100)]
        found += [consumer.getone().value for _ in range(100)]
        found += [record.value for record in consumer.getmany(timeout_ms=1000, max_records=7)[tp]]
        found += [record.value for record in itertools.islice(consumer, 3)]
        for batch in consumer.batches(max_records=50):
            found += [record.value for record in batch.records]
            if len(found) >= 500:
                break
        found += [record.value for record in itertools.islice(consumer, 1000 - len(found))]
        assert numbers(found) == list(range(1000))
        assert consumer.getmany() == {}
        assert consumer.position(tp) == 1000
        assert consumer.beginning_offsets([tp]) == {tp: 0}
        assert consumer.end_offsets([tp]) == {tp: 1000}
        assert [r.offset for r in consumer.backwards(3)] == [999, 998, 997]
        assert len(list(consumer.backwards(900, tp))) == 900
        assert consumer.position(tp) == 1000
    with pytest.raises(e.ClientClosed):
        consumer.getone()
    assert list(consumer) == []
    assert list(consumer.batches()) == []


def test_between_two_records_of_a_batch(client: sync.Client, filled: str) -> None:
    """Batches are lent whole; the position is that of the record handed out, and seek and pause count at once."""
    tp = TopicPartition(filled, 0)
    with client.consumer(filled, auto_offset_reset="earliest") as consumer:
        for record in consumer:
            assert consumer.position(tp) == record.offset + 1
            if record.offset == 5:
                break
        assert consumer.getone().offset == 6
        for record in consumer:
            if record.offset == 7:
                consumer.seek(tp, 500)
            elif record.offset == 501:
                consumer.seek_to_beginning()
            elif record.offset < 7:
                assert record.offset == 0
                consumer.pause(tp)
                assert consumer.paused() == {tp}
                assert consumer.getmany(timeout_ms=20) == {}
                consumer.resume()
                break
        assert consumer.getone().offset == 1
        consumer.seek_to_end(tp)
        assert consumer.getmany(timeout_ms=20) == {}
        assert consumer.high_watermark(tp) == 1000


def test_a_slow_loop_reports_its_position(client: sync.Client, filled: str) -> None:
    """The asyncio consumer below knows, although nothing was called meanwhile: what commits rest on."""
    with client.consumer(filled, auto_offset_reset="earliest") as consumer:
        for _ in itertools.islice(consumer, 20):
            time.sleep(0.01)  # the work
        inner = consumer._inner
        known = consumer._connection.run("test", lambda: inner._state(TopicPartition(filled, 0)).position)
        assert 5 <= known <= 20


def test_started_by_its_first_use(client: sync.Client, filled: str) -> None:
    consumer = client.consumer(partitions=[TopicPartition(filled, 0)], auto_offset_reset="earliest")
    assert consumer.getone().offset == 0
    consumer.close()
    assert consumer.is_closed
    with pytest.warns(ResourceWarning):
        assert next(iter(client.consumer(filled, auto_offset_reset="earliest"))).offset == 0
    with pytest.raises(e.UnknownTopic):
        next(iter(client.consumer("nowhere")))
    with pytest.raises(e.UsageError):
        client.consumer(filled, auto_offset_reset="sometimes")


def test_one_thread_at_a_time(client: sync.Client, topic: str) -> None:
    """A second thread gets an error; closing from there ends the loop and the wait."""
    ended = threading.Event()

    def work() -> None:
        for _ in consumer:
            pass
        ended.set()

    with client.consumer(topic) as consumer:
        thread = threading.Thread(target=work)
        thread.start()
        while not (consumer._latest_read and consumer._latest_read.is_waiting):
            thread.join(0.001)
        for read_call in (consumer.getone, consumer.getmany, lambda: next(consumer.batches())):
            with pytest.raises(e.UsageError, match="another thread"):
                read_call()
        assert consumer.position(TopicPartition(topic, 0)) == 0
        assert not ended.is_set()
    assert ended.wait(10)
    thread.join(10)


def test_waiting_has_a_timeout(client: sync.Client, topic: str) -> None:
    """What is over in time has taken nothing; the consumer goes on."""
    with client.consumer(topic, auto_offset_reset="earliest") as consumer, client.producer() as producer:
        for read_call in (consumer.getone, lambda: next(iter(consumer)), lambda: next(consumer.batches())):
            before = time.monotonic()
            with pytest.raises(TimeoutError), sync.timeout(0.05):
                read_call()
            assert time.monotonic() - before < HANG_SECONDS
        before = time.monotonic()
        assert consumer.getmany(timeout_ms=100) == {}
        assert time.monotonic() - before < HANG_SECONDS
        producer.send_many(topic, [b"0", b"1"])
        with sync.timeout(10):
            assert [consumer.getone().value, consumer.getone().value] == [b"0", b"1"]


def test_lookups(client: sync.Client, topic: str) -> None:
    client.admin.alter_topics({topic: {"set": {"index.secondary": "key"}}})
    with client.producer() as producer:
        producer.send_many(topic, [(b"k%d" % (i % 3), b"%d" % i) for i in range(1500)])
    found = [record.value for record in client.lookup(topic, "key", "k1", newest_first=False)]
    assert sorted(numbers(found)) == list(range(1, 1500, 3))
    first = list(client.lookup(topic, "key", b"k", prefix=True, limit=700))
    assert len(first) == 700
    rest = client.lookup(topic, "key", b"k", prefix=True, start={record.partition: record.offset for record in first})
    assert sorted(numbers([record.value for record in (*first, *rest)])) == list(range(1500))
    for record in client.lookup(topic, "key", "k", prefix=True):
        assert record.key in (b"k0", b"k1", b"k2")
        break  # its other half in the loop ends, too
    with pytest.raises(e.UnknownIndex, match="is indexed by key"):
        list(client.lookup(topic, "header:x", "1"))
