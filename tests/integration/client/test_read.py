"""`Client.read` of both clients."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, date, datetime

import pytest

import flyq
from flyq import Message, TopicPartition
from flyq.client.consumer.bounded import BoundedRead
from flyq.client.consumer.decode import skip_older
from flyq.model import errors as e
from flyq.records.builder import encode_batch, hole_batch
from flyq.testing import FlyqBroker
from tests.support.clients.fake_broker import FakeBroker
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import block_until

T0 = TopicPartition("t", 0)
KEEP = {"retention.ms": -1}
LARGE = bytes(500_000)


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as running:
        yield running


@pytest.fixture
def client(broker):
    with flyq.sync.connect(broker.bootstrap_servers) as connected:
        connected.admin.create_topics({"t": {"num_partitions": 3, "configs": KEEP}})
        yield connected
        connected.admin.delete_topics(["t"], raise_errors=False)


class AsyncReader:
    """Gives an asyncio client the blocking client's interface. Its event loop runs only during calls."""

    def __init__(self, *arguments, **options):
        self._inner, self._runner = flyq.connect(*arguments, **options), asyncio.Runner()

    def __enter__(self):
        self._runner.run(self._inner.start())
        return self

    def __exit__(self, *_):
        with self._runner:
            self.close()

    def close(self):
        self._runner.run(self._inner.aclose())

    def read(self, *topics, **options):
        batches = self._inner.read(*topics, **options)
        while batch := self._runner.run(asyncio.wait_for(anext(batches, None), HANG_SECONDS)):
            yield batch


@pytest.fixture(params=[flyq.sync.connect, AsyncReader], ids=["sync", "asyncio"])
def connect(request):
    return request.param


@pytest.fixture
def reader(broker, client, connect):
    with connect(broker.bootstrap_servers) as connected:
        yield connected


def write(client, records, partition=0, **options):
    with client.producer(**options) as producer:
        producer.send_many("t", records, partition=partition)


def at(*times):
    return [Message(b"%d" % time, timestamp=time) for time in times]


def encoded(*times):
    return bytes(encode_batch(times, None, [b"value"] * len(times)))


def values(batches):
    return [record.value for batch in batches for record in batch.records]


def test_every_partition_is_read_although_one_is_empty(client, reader):
    assert list(reader.read("t")) == []
    write(client, [b"a"])
    write(client, at(*range(25)), 2)
    batches = list(reader.read(["t", "t"], max_records=10))
    assert all(1 <= len(batch.records) <= 10 for batch in batches)
    assert [r.offset for batch in batches for r in batch.records if r.partition == 2] == list(range(25))
    assert len(values(batches)) == 26
    assert values(reader.read(partitions=[("t", 0)])) == [b"a"]
    assert client.admin.list_groups() == []


def test_later_writes_are_not_read(client, reader):
    write(client, [b"old"] * 3)
    found = []
    for batch in reader.read("t", max_records=2):
        found += values([batch])
        write(client, [b"new"])
        write(client, [b"new"], 1)
    assert found == [b"old"] * 3


def test_a_new_partition_is_read_despite_cached_metadata(broker, client, reader):
    assert values(reader.read("t")) == []
    client.admin.create_partitions("t", 4)
    broker.send("t", b"new", partition=3)
    assert values(reader.read("t")) == [b"new"]


def test_times_are_a_filter_that_precedes_deserializing(client, reader):
    for batch in (at(5, 9000, 10), at(1, 2), [Message(b"not a number", timestamp=20)], at(9, 19, 20), at(15), at(3)):
        write(client, batch)
    write(client, at(4), 1)
    since = datetime.fromtimestamp(0.01, UTC)
    assert values(reader.read("t", since=since, until=20, value_deserializer=int)) == [10, 19, 15]
    assert values(reader.read("t", since=21)) == [b"9000"]
    assert values(reader.read("t", until=3)) == [b"1", b"2"]
    assert list(reader.read("t", since=9001)) == list(reader.read("t", until=0)) == []


def test_a_time_in_another_unit_is_refused(reader):
    for time in (0, 9000, 1714564800000, 253402300799999, 2**53, 10**18, 2**62, datetime(1970, 1, 20, 1, tzinfo=UTC)):
        list(reader.read("t", since=time, until=time))
    for name, scale, unit in (("until", 1, "seconds"), ("until", 10**6, "micro"), ("since", 10**9, "nano")):
        with pytest.raises(e.UsageError, match=f"{name}={1714564800 * scale} is in {unit}"):
            list(reader.read("t", **{name: 1714564800 * scale}))


def test_seeks_and_lookups_refuse_a_time_in_seconds(client):
    tp = TopicPartition("t", 0)
    with client.consumer(partitions=[tp]) as consumer:
        for call in (consumer.offsets_for_times, client.admin.list_offsets):
            with pytest.raises(e.UsageError, match="is in seconds"):
                call({tp: 1714564800})
        with pytest.raises(e.UsageError, match="is in seconds"):
            consumer.seek_to_time(1714564800)


def test_transactions(client, reader, caplog):
    with client.producer(transactional_id="writer") as producer:
        with producer.transaction():
            producer.send("t", b"committed", partition=0)
        assert values(reader.read("t")) == [b"committed"]
        assert not caplog.messages
        with pytest.raises(ZeroDivisionError), producer.transaction():
            for partition in (0, 1):
                producer.send_and_wait("t", b"aborted", partition=partition)
            assert len(values(reader.read("t", isolation_level="read_uncommitted"))) == 3
            raise ZeroDivisionError
    assert values(reader.read("t")) == [b"committed"]


@pytest.mark.parametrize("commits", [True, False])
def test_a_read_waits_for_the_transaction_that_hides_stored_records(client, reader, caplog, monkeypatch, commits):
    monkeypatch.setattr("flyq.client.consumer.bounded._SILENT_RECHECKS", 1)
    with client.producer(transactional_id="writer") as producer, ThreadPoolExecutor() as pool:
        with suppress(ZeroDivisionError), producer.transaction():
            producer.send_and_wait("t", b"first", partition=0)
            write(client, [b"stored"])
            reading = pool.submit(lambda: values(reader.read("t")))
            block_until(lambda: "the transaction that is open in t-0 at offset 0" in caplog.text)
            producer.send_and_wait("t", b"last", partition=0)
            if not commits:
                raise ZeroDivisionError
        assert reading.result() == ([b"first", b"stored", b"last"] if commits else [b"stored"])


def test_an_undecodable_record_follows_the_earlier_ones(client, reader):
    write(client, [b"1", Message(None, b"tombstone"), b"x", b"2"])
    batches = reader.read("t", value_deserializer=int)
    assert values([next(batches)]) == [1, None]
    with pytest.raises(e.UndecodableRecord, match="offset 2"):
        next(batches)


def test_deleted_records_fail_the_read(client, reader):
    write(client, [LARGE] * 20)
    batches = reader.read("t", max_records=1)
    next(batches)
    client.admin.delete_records({T0: 20})
    with pytest.raises(e.OffsetOutOfRange, match="the read is incomplete"):
        list(batches)
    assert list(reader.read("t")) == []


def test_closing_the_client_fails_the_read(client, reader):
    write(client, [b"a", b"b"])
    batches = reader.read("t", max_records=1)
    next(batches)
    reader.close()
    with pytest.raises(e.ClientClosed):
        next(batches)


def test_leaving_the_loop_closes_the_consumer(client, reader):
    write(client, [b"a", b"b"])
    for _ in reader.read("t", max_records=1):
        [consumer] = reader._inner._consumers
        break
    assert len(values(reader.read("t"))) == 2  # lets the event loop run
    assert consumer.is_closed


@pytest.mark.slow
def test_compressed_records_do_not_make_huge_batches(client):
    write(client, [LARGE] * 100, compression="zstd")
    sizes = [len(batch.records) for batch in client.read("t")]
    assert sum(sizes) == 100 and max(sizes) <= 64


@pytest.mark.slow
def test_an_outage_is_not_the_end(connect):
    with FlyqBroker() as broker:
        broker.create_topic("t")
        with flyq.sync.connect(broker.bootstrap_servers) as client:
            write(client, [LARGE] * 20)
        with connect(broker.bootstrap_servers, request_timeout_ms=2000) as reader:
            batches = reader.read("t", max_records=1)
            next(batches)
            broker.__exit__()
            with pytest.raises(e.FlyqError, match="t-0"):
                list(batches)


def test_invalid_arguments(reader):
    for topics, options, message in (
        ([], {}, "either topics or partitions"),
        (["t"], {"partitions": [T0]}, "not both"),
        (["t"], {"since": 2, "until": 1}, "before since"),
        (["t"], {"since": 1714564800.5}, "since must be"),
        (["t"], {"since": -1}, "since must be"),
        (["t"], {"until": ""}, "until must be"),
        (["t"], {"until": date(2024, 5, 1)}, "until must be"),
        (["t"], {"max_records": 0}, "max_records"),
        (["t"], {"isolation_level": "dirty"}, "isolation_level"),
    ):
        with pytest.raises(e.UsageError, match=message):
            list(reader.read(*topics, **options))
    with pytest.raises(e.UnknownTopic):
        list(reader.read("missing"))


async def test_a_compacted_end_and_damage_after_it():
    async with FakeBroker() as fake, flyq.connect(fake.address) as client:
        fake.add_topic("t")
        [log] = fake.topics["t"].logs
        for batch in (encoded(1), hole_batch(1, 5, 0), encoded(2)):
            log.append(bytes(batch))
        header, last = log.batches[-1]
        log.batches[-1] = header, last[:-1] + b"\xff"
        for start, expected in ((0, [0]), (1, [])):
            async with client.consumer(partitions=[T0], auto_offset_reset="none") as consumer:
                read, found = BoundedRead(consumer, {T0: start}, {T0: header.base_offset}), []
                while not read.is_done:
                    found += await read.poll()
            assert [record.offset for record in found] == expected
        with pytest.raises(e.CorruptBatch, match="the read is incomplete"):
            _ = [batch async for batch in client.read("t")]


async def test_a_log_that_ends_before_the_stop_offset_fails_the_read():
    async with FakeBroker() as fake, flyq.connect(fake.address) as client:
        fake.add_topic("t")
        async with client.consumer("t") as consumer:
            with pytest.raises(e.RequestTimedOut, match="now ends at 0"):
                await BoundedRead(consumer, {T0: 0}, {T0: 5}, max_idle_ms=0).poll()


def test_only_intact_older_batches_are_skipped():
    old, mixed = encoded(1, 9), encoded(1, 10)
    assert skip_older(memoryview(old + mixed), 10) == ((), len(old), 2)
    assert skip_older(memoryview(mixed + old), 10) is None
    assert skip_older(memoryview(old[:-1] + b"\xff"), 10) is None
