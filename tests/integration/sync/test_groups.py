"""Synchronous group consumers: commit timing, ownership of records being processed, and handlers in worker threads."""

from __future__ import annotations

import concurrent.futures
import itertools
import signal
import threading
import time
from collections import Counter
from typing import Any

import pytest

from flyq import OffsetAndMetadata, RebalanceListener, Retry, TopicPartition, sync
from flyq.client.group.consumer import GroupConsumer
from flyq.model import errors as e
from tests.support.clients.sync import Program
from tests.support.timeouts import HANG_SECONDS

QUICK: dict[str, Any] = {"auto_offset_reset": "earliest", "auto_commit_interval_ms": 20}


@pytest.fixture
def filled(client: sync.Client, topic: str) -> str:
    """A topic with the values 0 to 99 in batches of ten."""
    with client.producer() as producer:
        for start in range(0, 100, 10):
            producer.send_many(topic, [b"%d" % i for i in range(start, start + 10)])
    return topic


def committed(client: sync.Client, topic: str, group: str) -> int:
    found = client.admin.group_offsets(group).get(TopicPartition(topic, 0))
    return found.offset if found is not None else -1


@pytest.mark.slow
@pytest.mark.parametrize("how", ["getone", "getmany"])
def test_records_of_an_interrupted_call_are_not_committed_after_a_revocation(
    client: sync.Client, filled: str, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    tp, other = TopicPartition(filled, 0), f"{filled}-other"
    client.admin.create_topics([other])

    def revoke() -> None:
        consumer.subscribe(other)
        with sync.timeout(HANG_SECONDS):
            while tp in consumer.assignment:
                time.sleep(0.01)

    def interrupted() -> None:
        monkeypatch.undo()
        assert consumer._latest_read.result[0]
        with concurrent.futures.ThreadPoolExecutor(1) as pool:  # a call of this thread would take the result back
            pool.submit(revoke).result()
        raise KeyboardInterrupt

    with client.consumer(filled, group_id=f"{filled}-g", **QUICK) as consumer:
        monkeypatch.setattr(consumer._background.callbacks, "catch_up", interrupted)  # runs once the result is there
        with pytest.raises(KeyboardInterrupt):
            consumer.getone() if how == "getone" else consumer.getmany(timeout_ms=HANG_SECONDS * 1000)
    assert committed(client, filled, f"{filled}-g") <= 0


@pytest.mark.slow
def test_a_record_is_done_when_the_next_is_requested(client: sync.Client, filled: str) -> None:
    """Leaving the block well says that the last one is done, leaving it by an exception that it is not."""
    tp = TopicPartition(filled, 0)
    with client.consumer(filled, group_id=f"{filled}-g", **QUICK) as consumer:
        for record in consumer:
            if record.offset == 4:
                break
    assert committed(client, filled, f"{filled}-g") == 5
    with pytest.raises(ZeroDivisionError), client.consumer(filled, group_id=f"{filled}-g", **QUICK) as consumer:
        for record in consumer:
            assert record.offset >= 5
            1 // (14 - record.offset)
    assert committed(client, filled, f"{filled}-g") == 14
    with client.consumer(filled, group_id=f"{filled}-g", enable_auto_commit=False, **QUICK) as consumer:
        assert consumer.getone().offset == 14
        consumer.commit()
        assert consumer.committed(tp)[tp] is not None
        assert consumer.committed() == {tp: consumer.committed(tp)[tp]}
        assert committed(client, filled, f"{filled}-g") == 15
        assert consumer.lag()[tp].records == 85
        consumer.commit({tp: 7})
        assert committed(client, filled, f"{filled}-g") == 7
        consumer.commit({tp: OffsetAndMetadata(50, "half")})
        consumer.seek(tp, 20)
        for batch in consumer.batches(max_records=5):
            batch.commit()
            assert committed(client, filled, f"{filled}-g") == batch.records[-1].offset + 1 == 25
            assert batch.offsets[tp].offset == 25
            break
    with client.consumer(filled) as consumer:
        for call in (consumer.commit, consumer.committed, lambda: consumer.run(print), lambda: consumer.subscribe("t")):
            with pytest.raises(e.UsageError, match="group_id"):
                call()


@pytest.mark.slow
def test_a_slow_loop_commits_periodically(client: sync.Client, filled: str) -> None:
    """Within a batch that was lent: all but the record in hand."""
    with client.consumer(filled, group_id=f"{filled}-g", **QUICK) as consumer:
        for record in consumer:
            time.sleep(0.06)  # the work; longer than what is lent goes unsettled
            if record.offset == 5:
                deadline = time.monotonic() + 10
                while committed(client, filled, f"{filled}-g") < 5 and time.monotonic() < deadline:
                    time.sleep(0.01)
                assert committed(client, filled, f"{filled}-g") == 5
                break


def test_the_record_in_progress_is_tracked_at_once(client: sync.Client, filled: str) -> None:
    """From the first record of a fetched batch: a revoked partition is not released before the next call (O3)."""
    with client.consumer(filled, group_id=f"{filled}-g", **QUICK) as consumer:
        for turn in range(2):
            assert consumer.getone().offset == turn
            inner = consumer._inner
            assert isinstance(inner, GroupConsumer)
            [owned] = inner._session.assignments.by_tp.values()
            delivered = consumer._connection.run("test", lambda of=owned: of.delivered)  # type: ignore[misc]
            assert delivered is not None and delivered.offset == turn + 1
            if turn == 0:
                consumer.position(TopicPartition(filled, 0))
                consumer.pause()
                consumer.resume()  # the next record comes from what is lent anew


def test_records_of_a_partition_being_revoked_are_not_returned(client: sync.Client, filled: str) -> None:
    """Although it is lent already (O3)."""
    with client.consumer(filled, group_id=f"{filled}-g", **QUICK) as consumer:
        assert consumer.getone().offset == 0
        inner = consumer._inner
        assert isinstance(inner, GroupConsumer)
        [owned] = inner._session.assignments.by_tp.values()
        consumer._connection.run("test", owned.revoke)
        with pytest.raises(TimeoutError), sync.timeout(0.2):
            consumer.getone()
        owned.revoked = False
        with sync.timeout(10):
            assert [record.offset for record in itertools.islice(consumer, 3)] == [1, 2, 3]


@pytest.mark.slow
def test_a_partition_changes_owner_without_duplicates(client: sync.Client, topic: str) -> None:
    """A second member joins while the first is in the middle of what it was lent: every record is handled once, and
    what the first holds in hand is not given away meanwhile (O3)."""
    name, total = f"{topic}-many", 2000
    client.admin.create_topics({name: {"num_partitions": 4}})
    client.admin.reset_group_offsets(f"{topic}-g", {TopicPartition(name, 0): 0})  # only a group can be configured
    client.admin.alter_group(f"{topic}-g", {"heartbeat.interval.ms": 100})  # the first notices the second quickly
    with client.producer() as producer:
        for partition in range(4):
            producer.send_many(name, [b"v"] * (total // 4), partition=partition)
    seen: Counter[tuple[int, int]] = Counter()
    working: dict[int, str] = {}
    both, wrong, lock = threading.Event(), [], threading.Lock()

    def work(worker_name: str) -> None:
        with client.consumer(name, group_id=f"{topic}-g", **QUICK) as consumer:
            for record in consumer:
                with lock:
                    if working.get(record.partition, worker_name) != worker_name:
                        wrong.append(record)
                    working[record.partition] = worker_name
                    seen[record.partition, record.offset] += 1
                    if worker_name == "second":
                        both.set()
                if worker_name == "first" and not both.is_set() and len(seen) > 20:
                    time.sleep(0.02)
                with lock:
                    if working.get(record.partition) == worker_name:
                        del working[record.partition]
                    if len(seen) == total:
                        done.set()
                if done.is_set():
                    return

    done = threading.Event()
    threads = [threading.Thread(target=work, args=(worker_name,), daemon=True) for worker_name in ("first", "second")]
    threads[0].start()
    while len(seen) <= 20:
        threads[0].join(0.01)
    threads[1].start()
    assert both.wait(30)
    assert done.wait(30), len(seen)
    with client.producer() as producer:  # wakes waiting workers, which then see that all is done
        for thread in threads:
            while thread.is_alive():
                producer.send_many(name, [b"end"] * 4)
                thread.join(0.1)
    assert wrong == []
    assert {key for key, count in seen.items() if count > 1} == set()


def test_a_conflict_is_raised_in_the_middle_of_a_batch(client: sync.Client, filled: str) -> None:
    place = TopicPartition(filled, 0)
    settings: dict[str, Any] = {"group_id": f"{filled}-g", **QUICK, "auto_commit_interval_ms": 60_000}
    with client.consumer(partitions=[place], **settings) as one:
        assert one.getone().offset == 0
        with client.consumer(partitions=[place], **settings) as two:
            two.commit({place: 2})
        assert one.getone().offset == 1
        one._connection.run("test", one._inner._group_session.commit_processed)  # type: ignore[attr-defined]
        with pytest.raises(e.OffsetConflict):
            one.getone()
        assert one.getone().offset == 2


def test_listeners_may_wait_and_commit(client: sync.Client, filled: str) -> None:
    callbacks: list[tuple[str, str]] = []
    tp = TopicPartition(filled, 0)

    class Listener(RebalanceListener):
        def on_partitions_assigned(self, partitions: list[TopicPartition]) -> None:
            consumer.seek(partitions[0], 40)
            callbacks.append(("assigned", threading.current_thread().name))

        def on_partitions_revoked(self, partitions: list[TopicPartition]) -> None:
            consumer.commit()
            callbacks.append(("revoked", threading.current_thread().name))

    class Wrong:
        async def on_partitions_lost(self, partitions: list[TopicPartition]) -> None: ...

    consumer = client.consumer(filled, group_id=f"{filled}-g", listener=Listener(), **QUICK)
    with consumer:
        assert consumer.getone().offset == 40
    assert [kind for kind, _ in callbacks] == ["assigned", "revoked"]
    assert "flyq-sync" not in {thread for _, thread in callbacks}
    assert committed(client, filled, f"{filled}-g") == 41
    assert tp.topic == filled
    with pytest.raises(e.UsageError, match="plain function"):
        client.consumer(filled, group_id="g", listener=Wrong())


@pytest.mark.slow
def test_run_calls_handlers_in_threads(client: sync.Client, filled: str) -> None:
    """Concurrently, and in order where that is requested; closing from another thread ends it."""
    names: set[str] = set()
    side_by_side = threading.Barrier(4, timeout=20)
    handled: list[int] = []
    finished = threading.Event()

    def handle(record: Any) -> None:
        names.add(threading.current_thread().name)
        if record.offset < 4:
            side_by_side.wait()
        handled.append(record.offset)
        if len(handled) == 100:
            finished.set()

    consumer = client.consumer(filled, group_id=f"{filled}-g", **QUICK)
    runner = threading.Thread(target=consumer.run, args=(handle,), kwargs={"concurrency": 4})
    runner.start()
    assert finished.wait(30)
    with pytest.raises(e.UsageError):
        consumer.getone()
    consumer.close()
    runner.join(30)
    assert not runner.is_alive()
    assert sorted(handled) == list(range(100))
    assert len(names) == 4 and all(name.startswith("flyq-handler") for name in names)
    assert committed(client, filled, f"{filled}-g") == 100

    def fail(record: Any) -> None:
        raise KeyError(record.offset)

    async def coroutine(record: Any) -> None: ...

    client.admin.reset_group_offsets(f"{filled}-g", {TopicPartition(filled, 0): 30})
    with client.consumer(filled, group_id=f"{filled}-g", **QUICK) as consumer:
        for wrong in ({"concurrency": 0}, {"ordering": "none"}, {"handler": coroutine}):
            with pytest.raises(e.UsageError):
                consumer.run(**({"handler": fail} | wrong))  # type: ignore[arg-type]
        with pytest.raises(e.HandlerFailed) as caught:
            consumer.run(fail, ordering="partition", retry=Retry(attempts=2, backoff="1ms"))
        assert isinstance(caught.value.__cause__, KeyError)
    assert committed(client, filled, f"{filled}-g") == 30


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signals_end_a_run_gracefully(client: sync.Client, filled: str, program: Program, number: int) -> None:
    """Records in flight are finished and committed, nothing else."""
    running = program(
        """
import time
def handle(record):
    if record.offset == 9:
        print("ready", flush=True)
        while not consumer._inner._runner._stopping.is_set():
            time.sleep(0.01)
        time.sleep(0.5)
        print("finished", flush=True)
    if record.offset > 9:
        print("too far", flush=True)
with flyq.sync.connect(address) as client:
    with client.consumer(argv[0], group_id=argv[1], auto_offset_reset="earliest") as consumer:
        try:
            consumer.run(handle, ordering="partition", concurrency=1)
        except KeyboardInterrupt:
            pass
print("closed", flush=True)
""",
        filled,
        f"{filled}-g",
    )
    assert running.stdout is not None
    assert running.stdout.readline() == "ready\n"
    running.send_signal(number)
    assert running.stdout.read() == "finished\nclosed\n"
    assert running.wait(20) == 0
    assert committed(client, filled, f"{filled}-g") == 10


@pytest.mark.slow
def test_exit_without_close_commits(client: sync.Client, filled: str, program: Program) -> None:
    running = program(
        """
import concurrent.futures
import itertools
client = flyq.sync.connect(address)
consumer = client.consumer(argv[0], group_id=argv[1], auto_offset_reset="earliest", auto_commit_interval_ms=60_000)
had = list(itertools.islice(consumer, 8))
""",
        filled,
        f"{filled}-g",
    )
    assert (*running.communicate(timeout=60), running.returncode) == ("", "", 0)
    assert committed(client, filled, f"{filled}-g") == 7  # the eighth was never marked as done


def test_interrupted_reads_skip_nothing(client: sync.Client, filled: str) -> None:
    """Waits that end by a limit, again and again, with a group and all."""
    found: list[int] = []
    with client.consumer(filled, group_id=f"{filled}-g", max_poll_records=7, **QUICK) as consumer:
        for turn in itertools.count():
            try:
                with sync.timeout(0.001 if turn % 3 else 5):
                    if turn % 2:
                        found.append(consumer.getone().offset)
                    else:
                        found += [r.offset for records in consumer.getmany(timeout_ms=50).values() for r in records]
            except TimeoutError:
                pass
            if len(found) >= 100:
                break
        consumer.commit()
    assert found == list(range(100))
    assert committed(client, filled, f"{filled}-g") == 100


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [concurrent.futures.CancelledError, StopIteration, SystemExit])
def test_any_exception_fails_a_handler(client: sync.Client, filled: str, wrong: type[BaseException]) -> None:
    """Also what means something else to an event loop: as a failure it would never arrive there, or end the loop."""

    def fail(record: Any) -> None:
        if record.offset == 3:
            raise wrong

    consumer = client.consumer(filled, group_id=f"{filled}-g", **QUICK)
    with consumer, sync.timeout(10), pytest.raises(e.HandlerFailed, match="offset 3"):
        consumer.run(fail, retry=Retry(attempts=2, backoff="1ms"))
    assert committed(client, filled, f"{filled}-g") == 3
