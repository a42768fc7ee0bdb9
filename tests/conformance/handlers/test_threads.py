"""A thread of a group takes its next record without the event loop, and every rule holds as if it did not."""

import contextvars
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random

import pytest

import flyq
from flyq.client.group.run.pauses import Pauses
from flyq.client.group.run.runner import Runner
from flyq.host.concurrency.daemon_executor import DaemonExecutor
from tests.support.seed import SEED
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import block_until

COUNT = 3_000
IN = flyq.TopicPartition("in", 0)


@pytest.fixture
def client(flyq_broker):
    """The keys are skewed, and a record's value is its offset."""
    flyq_broker.create_topic("in")
    flyq_broker.create_topic("dead")
    keys = Random(SEED).choices(range(200), [1 / rank for rank in range(1, 201)], k=COUNT)
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        with client.producer() as producer:
            producer.send_many("in", [(b"%d" % key, b"%d" % number) for number, key in enumerate(keys)])
        yield client


@pytest.fixture
def always_short(monkeypatch):
    """Otherwise a busy machine would make calls long, and end each series after a few."""
    monkeypatch.setattr("flyq.client.group.run.call_lengths.SHORT_SECONDS", HANG_SECONDS)
    monkeypatch.setattr("flyq.client.handlers.thread_caller._SERIES_SECONDS", HANG_SECONDS)


@contextmanager
def running(consumer, handler, **options):
    with ThreadPoolExecutor(1) as pool:
        with consumer:
            run = pool.submit(consumer.run, handler, **options)
            yield run
        run.result(HANG_SECONDS)


def committed(client, consumer):
    consumer.commit()
    return sum(each.offset for each in client.admin.group_offsets("g").values())


def reader(client, **options):
    return client.consumer("in", group_id="g", auto_commit_interval_ms=LONG_MS, **options)


@pytest.mark.parametrize("kind", ["group", "group that sends", "queue that sends"])
def test_few_records_need_the_event_loop(client, always_short, monkeypatch, kind):
    def submit(self, *arguments):
        submitted.append(self._name)
        return original(self, *arguments)

    def handle(record, producer=None):
        if producer is not None:
            producer.send("dead", record.value)
        handled.append(record.offset)

    submitted, handled, original = [], [], DaemonExecutor.submit
    monkeypatch.setattr(DaemonExecutor, "submit", submit)
    source = client.worker("in", group_id="g") if "queue" in kind else reader(client)
    producer = client.producer()
    options = {"producer": producer} if "sends" in kind else {}
    with producer, running(source, handle, dead_letter_topic=None, concurrency=1, **options):
        block_until(lambda: len(handled) == COUNT)
    assert submitted.count("flyq-handler") < COUNT / 5


@pytest.mark.parametrize("concurrency", [1, 8])
def test_keys_keep_their_order_through_waits_and_retries(client, both_runners, concurrency):
    def handle(record):
        with lock:
            assert record.key not in active and len(active) < concurrency
            active.add(record.key)
        if record.offset % 97 == 0:
            threading.Event().wait(0.001)
        with lock:
            active.remove(record.key)
        if record.offset % 301 == 0 and (record.offset == 602 or flyq.current_attempt().number == 1):
            raise OSError
        handled[record.key].append(record.offset)

    lock, active, handled = threading.Lock(), set(), defaultdict(list)
    options = {"retry": flyq.Retry(2, "1ms", on=(OSError,)), "dead_letter_topic": "dead", "concurrency": concurrency}
    with running(consumer := reader(client), handle, **options):
        block_until(lambda: committed(client, consumer) == COUNT)
    assert all(offsets == sorted(offsets) for offsets in handled.values())
    assert sorted(offset for offsets in handled.values() for offset in offsets) == [*range(602), *range(603, COUNT)]
    assert [record.value for batch in client.read("dead") for record in batch.records] == [b"602"]


@pytest.mark.parametrize("concurrency", [1, 8])
def test_only_the_records_whose_output_is_rejected_become_dead_letters(flyq_broker, client, always_short, concurrency):
    """The broker rejects output without a key, so a handler's send returns, and its delivery fails later."""

    def handle(record, producer):
        calls.append(record.offset)
        for number in range(counts[record.offset]):
            is_bad = record.offset in bad and number == 0
            producer.send("out", record.value, key=None if is_bad else record.key)

    flyq_broker.create_topic("out", configs={"validators": "key-required"})
    random, calls = Random(SEED), []
    counts = random.choices([0, 1, 2], [1, 8, 1], k=COUNT)
    bad = set(random.sample([offset for offset, count in enumerate(counts) if count], 10))
    options = {"dead_letter_topic": "dead", "concurrency": concurrency}
    with client.producer() as producer, running(consumer := reader(client), handle, producer=producer, **options):
        block_until(lambda: len(calls) == COUNT)
        assert committed(client, consumer) == COUNT
        stored = Counter(int(record.value) for batch in client.read("out") for record in batch.records)
    assert stored == Counter({offset: count - (offset in bad) for offset, count in enumerate(counts)})
    assert sorted(int(record.value) for batch in client.read("dead") for record in batch.records) == sorted(bad)
    assert sorted(calls) == list(range(COUNT))


def test_other_threads_start_when_a_call_blocks_after_many_short_ones(client, always_short):
    def handle(record):
        if record.offset >= 2_500 and not has_met.is_set():
            barrier.wait(HANG_SECONDS)
        handled.append(record.offset)

    has_met, handled = threading.Event(), []
    barrier = threading.Barrier(8, has_met.set)
    with running(reader(client), handle, concurrency=8, retry=flyq.Retry(1)):
        block_until(lambda: len(handled) == COUNT)


def test_a_commit_covers_the_earlier_records_of_a_thread_but_not_its_current_one(client, always_short):
    def handle(record):
        if record.offset == 500:
            found.append(committed(client, consumer))

    found = []
    with running(consumer := reader(client), handle, concurrency=1):
        block_until(lambda: found)
    assert found == [500]


@pytest.mark.parametrize("action", ["pause", "seek", "close"])
def test_a_thread_sees_a_change_at_once(client, always_short, action):
    def handle(record):
        handled.append(record.offset)
        if record.offset == 500:
            arguments = {"pause": [IN], "seek": [IN, COUNT - 1], "close": []}[action]
            getattr(consumer, action)(*arguments)

    handled = []
    with running(consumer := reader(client), handle, concurrency=1) as run:
        if action == "close":
            run.result(HANG_SECONDS)
        else:
            block_until(lambda: committed(client, consumer) == (501 if action == "pause" else COUNT))
    assert handled == [*range(501), *([COUNT - 1] if action == "seek" else [])]
    assert client.admin.group_offsets("g")[IN].offset == handled[-1] + 1


def test_each_call_has_its_own_context_variables(client, always_short):
    def handle(record):
        seen.append(variable.get())
        variable.set(record.offset)

    variable, seen = contextvars.ContextVar("variable", default=None), []
    with running(reader(client), handle):
        block_until(lambda: len(seen) == COUNT)
    assert set(seen) == {None}


@pytest.mark.slow
def test_the_time_limit_names_the_record_that_hangs(client, always_short):
    def handle(record):
        if record.offset == 500:
            may_return.wait(HANG_SECONDS)

    def letters():
        return [record.value for batch in client.read("dead") for record in batch.records]

    may_return = threading.Event()
    consumer = reader(client, max_poll_interval_ms=2_000)
    with running(consumer, handle, retry=flyq.Retry(1), dead_letter_topic="dead"):
        block_until(letters)
        may_return.set()
        block_until(lambda: committed(client, consumer) == COUNT)
    assert letters() == [b"500"]


def test_a_thread_that_has_filled_a_paused_gap_retries_the_next_partition(client, always_short, monkeypatch):
    """Only the first record of the thread's series counts as one that runs despite a pause."""

    def handle(record):
        if record.offset == 1 and flyq.current_attempt().number == 1:
            raise ConnectionError
        handled.append(record.offset)

    handled = []
    monkeypatch.setattr(Pauses, "applies_to", lambda _, item: item.record.offset == 0)
    monkeypatch.setattr(Runner, "_must_wait_for_resume", lambda *_: False)
    with running(reader(client), handle, concurrency=1, retry=flyq.Retry(2, "1ms")):
        block_until(lambda: 1 in handled)
