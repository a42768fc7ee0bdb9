"""Connecting, closing, event loops, forks, signals, and the end of the interpreter."""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import threading
import time
import traceback

import pytest

import flyq
from flyq import TopicPartition, sync
from flyq.model import errors as e
from flyq.sync import background
from flyq.sync.queued_record import queued_record
from tests.support.clients.sync import Program, end_of, read, silent_address
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow


def test_connected_by_the_first_use(address: str) -> None:
    client = flyq.sync.connect(address)
    assert client.settings.close_timeout_ms == 5000
    assert len(client.admin.describe_cluster().brokers) == 1
    assert client.events.counts["connected"] >= 1
    with client:  # safe to repeat
        client.start()
    client.close()
    for use in (client.start, client.producer, client.consumer, lambda: client.admin):
        with pytest.raises(e.ClientClosed):
            use()
    never = sync.connect(address)
    never.close()
    with pytest.raises(e.ClientClosed):
        never.start()


def test_a_failed_attempt_may_be_repeated(address: str) -> None:
    """A web worker that starts before its broker."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        client = sync.connect(f"127.0.0.1:{port}", connect_timeout_ms=1000, retry_backoff_ms=5)
        for _ in range(2):
            with pytest.raises(e.BrokerUnreachable, match=str(port)):
                client.start()
    client.close()
    with pytest.raises(e.UsageError):
        sync.connect("no port:x")


def test_one_background_thread_serves_all_clients(address: str) -> None:
    with sync.connect(address), sync.connect(address):
        assert [t.name for t in threading.enumerate()].count("flyq-sync") == 1


def test_many_threads_use_a_client_first(address: str) -> None:
    client, found, gate = sync.connect(address), [], threading.Barrier(8)

    def work() -> None:
        gate.wait()
        found.append(client.admin.describe_cluster().cluster_id)

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert len(found) == 8
    assert client.events.counts["connected"] <= 2
    client.close()


async def test_calls_work_inside_an_event_loop(address: str, topic: str, caplog, monkeypatch) -> None:
    """As in a notebook. Elsewhere, the first call that blocks the loop names the asyncio client."""
    monkeypatch.setattr(background.current(), "_has_warned", False)
    for in_notebook in (True, False):
        with monkeypatch.context() as patch:
            if in_notebook:
                patch.setitem(sys.modules, "ipykernel", None)
            with sync.connect(address) as client, client.producer() as producer, client.consumer(topic) as consumer:
                offset = producer.send_and_wait(topic, b"v").offset
                assert consumer.getone().offset == offset
        assert caplog.text.count("async with flyq.connect") == (0 if in_notebook else 1)


def test_tracebacks_show_the_caller_and_the_origin(client: sync.Client) -> None:
    """To the line that called, and to where it went wrong."""
    with pytest.raises(e.UnknownTopic) as caught:
        client.admin.alter_configs("nowhere", {"retention.ms": "7d"})
    text = "".join(traceback.format_exception(caught.value))
    assert "test_tracebacks_show_the_caller_and_the_origin" in text
    assert "flyq/client/admin/topics.py" in text
    assert text.index("test_tracebacks") < text.index("flyq/client/admin/topics.py")


def test_an_unreferenced_client_is_closed(address: str) -> None:
    client = sync.connect(address)
    client.admin.create_topics(["forgotten"])
    producer = client.producer(linger_ms=60_000)
    deliveries = [producer.send("forgotten", b"%d" % i) for i in range(3000)]
    connection = client._connection
    with pytest.warns(ResourceWarning, match="unclosed flyq.sync") as caught:
        del client, producer
    assert len(caught) == 2
    assert [delivery.result(30).offset for delivery in deliveries] == list(range(3000))
    block_until(lambda: connection not in sync.connection.open_connections)


def test_an_unreferenced_producer_is_flushed_and_closed(client: sync.Client, topic: str) -> None:
    with pytest.warns(ResourceWarning, match="unclosed flyq.sync.Producer"):
        delivery = client.producer(linger_ms=60_000).send(topic, b"v")
    block_until(lambda: delivery._inbox.has_ended)
    assert delivery.result().offset == 0


def test_records_of_an_unreferenced_producer_keep_their_delivery_timeout(silent: sync.Client) -> None:
    with pytest.warns(ResourceWarning):
        delivery = silent.producer(delivery_timeout_ms=1500).send("t", b"v")  # the close timeout is 300 ms
    assert isinstance(delivery.exception(HANG_SECONDS), e.DeliveryTimeout)


@pytest.mark.parametrize("kind", ["consumer", "worker"])
def test_an_unreferenced_member_leaves_its_group(client: sync.Client, topic: str, kind: str) -> None:
    member = getattr(client, kind)(topic, group_id=topic)
    member.start()
    with client.producer() as producer:
        producer.send(topic, b"v")
    received = next(member.batches() if kind == "consumer" else iter(member))
    del member
    received.commit() if kind == "consumer" else received.accept()  # it keeps the member alive
    assert client.admin.describe_groups([topic])[topic.encode()].members
    with pytest.warns(ResourceWarning, match=f"unclosed flyq.sync.{kind.title()}"):
        del received
    block_until(lambda: not client.admin.describe_groups([topic])[topic.encode()].members)


def test_a_finalizer_in_the_background_thread_can_send_and_close(client: sync.Client, topic: str) -> None:
    producer, consumer = client.producer(buffer_memory=4096), client.consumer(topic)

    def finalize() -> list[sync.Delivery]:
        producer.flush()  # nothing to wait for
        deliveries = [producer.send(topic, bytes(3000)) for _ in range(3)]
        with pytest.raises(e.UsageError, match="background thread"):
            producer.flush()
        producer.close()
        consumer.close()
        return deliveries

    assert [delivery.result(HANG_SECONDS).offset for delivery in client._connection.run("test", finalize)] == [0, 1, 2]
    block_until(lambda: producer.is_closed and consumer.is_closed)


# -- forks ------------------------------------------------------------------------------------------------


def in_child(work: object) -> str:
    """What `work()` returns in a forked child, or how it failed."""
    read_end, write_end = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.close(read_end)
            signal.alarm(30)
            try:
                report = str(work())  # type: ignore[operator]
            except BaseException:
                report = traceback.format_exc()
            os.write(write_end, report.encode())
        finally:
            os._exit(0)
    os.close(write_end)
    with os.fdopen(read_end) as pipe:
        report = pipe.read()
    assert os.waitpid(child, 0)[1] == 0
    return report


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_a_child_does_not_use_its_parents_consumer(client: sync.Client, topic: str, address: str) -> None:
    with client.producer() as producer, client.consumer(topic, auto_offset_reset="earliest") as consumer:
        producer.send_many(topic, [b"0", b"1", b"2"])
        assert consumer.getone().offset == 0  # more is lent already
        open_delivery = sync.Delivery(producer._writer._inbox, queued_record((topic, b"", None, None, None, None), 0))

        def work() -> str:
            refused = 0
            for call in (
                consumer.getone, consumer.getmany, lambda: next(iter(consumer)), lambda: next(consumer.batches()),
                lambda: consumer.position(TopicPartition(topic, 0)), open_delivery.result,
            ):  # fmt: skip
                try:
                    call()
                except e.ClientForked:
                    refused += 1
            consumer.close()
            producer.close()
            client.close()  # nothing of the child's
            with sync.connect(address) as own, own.producer() as of_child:
                return f"{refused} {of_child.send_and_wait(topic, b'child').offset}"

        assert in_child(work) == "6 3"
        assert producer.send_and_wait(topic, b"parent").offset == 4
        assert [consumer.getone().value for _ in range(4)] == [b"1", b"2", b"child", b"parent"]


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_a_client_that_was_not_used_before_works_in_children(client: sync.Client, topic: str, address: str) -> None:
    """As gunicorn --preload has it: made in the parent, used by the workers first."""
    made_before = sync.connect(address)

    def work() -> str:
        with made_before, made_before.producer() as producer:
            return str(producer.send_and_wait(topic, b"v").offset)

    assert [in_child(work), in_child(work)] == ["0", "1"]
    with made_before.producer() as producer:
        assert producer.send_and_wait(topic, b"v").offset == 2
    made_before.close()


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_forks_while_threads_produce(client: sync.Client, topic: str, address: str) -> None:
    """Whatever locks others hold at the fork, the child can work."""
    stop, sent = threading.Event(), []

    def work() -> None:
        while not stop.is_set():
            sent.append(producer.send(topic, b"v"))
            if len(sent) % 500 == 0:
                producer.flush()

    def of_child() -> str:
        with sync.connect(address) as own:
            return str(own.admin.describe_cluster().cluster_id)

    with client.producer() as producer:
        threads = [threading.Thread(target=work) for _ in range(3)]
        for thread in threads:
            thread.start()
        cluster = client.admin.describe_cluster().cluster_id
        report = [in_child(of_child) for _ in range(10)]
        stop.set()
        for thread in threads:
            thread.join(30)
    assert report == [cluster] * 10
    assert end_of(client, topic) == len(sent)


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
@pytest.mark.parametrize("method", ["send", "send_nowait", "send_many"])
def test_a_used_client_reconnects_in_a_child(client: sync.Client, topic: str, method: str) -> None:
    producer, admin, closed = client.producer(linger_ms=60_000), client.admin, client.producer()
    closed.close()
    for _ in range(100):
        producer.send(topic, b"parent")

    def send() -> None:
        assert producer.buffered_bytes == 0
        getattr(producer, method)(topic, [b"child"] if method == "send_many" else b"child")
        producer.flush()

    def work() -> str:
        send()
        assert topic in admin.describe_topics()
        with pytest.raises(e.ClientClosed):
            closed.send(topic, b"closed")
        with pytest.raises(e.ClientForked, match="would fence"):
            transactional.transaction()
        of_grandchild = in_child(send)
        client.close()
        return of_grandchild

    with client.producer(transactional_id=topic) as transactional:
        assert in_child(work) == "None"
    producer.close()
    assert end_of(client, topic) == 102
    assert sorted(record.value for record in read(client, topic, 102)) == [b"child"] * 2 + [b"parent"] * 100


# -- signals and the end ----------------------------------------------------------------------------------

WAITS = {
    "send_and_wait": "client.producer().send_and_wait('t', b'v')",
    "result": "client.producer(raise_errors=False).send('t', b'v').result()",
    "flush": "p = client.producer(raise_errors=False); p.send('t', b'v'); p.flush()",
    "send_many": "client.producer().send_many('t', [b'v'])",
    "room": "p = client.producer(buffer_memory=2048, raise_errors=False); [p.send('t', bytes(1500)) for _ in 'ab']",
    "for": "next(iter(client.consumer('t')))",
    "getone": "client.consumer('t').getone()",
    "getmany": "client.consumer('t').getmany(timeout_ms=600_000)",
    "batches": "next(client.consumer('t').batches())",
}


@pytest.mark.parametrize("wait", WAITS)
def test_ctrl_c_ends_every_wait_at_once(program: Program, silent: sync.Client, wait: str) -> None:
    running = program(
        f"""
import time
with flyq.sync.connect(argv[0], close_timeout_ms=100, request_timeout_ms={LONG_MS}) as client:
    try:
        print("ready", flush=True)
        {WAITS[wait]}
    except KeyboardInterrupt:
        print("interrupted", time.monotonic(), flush=True)
print("closed", flush=True)
""",
        silent_address(silent),
    )
    assert running.stdout is not None
    assert running.stdout.readline() == "ready\n", running.communicate()
    time.sleep(0.3)  # it shall be waiting
    before = time.monotonic()
    running.send_signal(signal.SIGINT)
    word, at = running.stdout.readline().split()
    assert word == "interrupted"
    assert float(at) - before < HANG_SECONDS
    assert running.stderr is not None
    out, err = running.stdout.read(), running.stderr.read()
    assert (out, running.wait(20)) == ("closed\n", 0)
    assert only_delivery_failures(err), err


def only_delivery_failures(err: str) -> bool:
    """Is there nothing but the lines about records that were not acknowledged, and how many they are?"""
    each = "delivery_failed: 1 records for t-0"
    total = r"a producer has closed, and the delivery of \d+ records? failed; first cause: ClientClosed"
    return all(re.match(f"({each}|{total}): the producer closed before", line) for line in err.splitlines())


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_exit_without_close_delivers(client: sync.Client, topic: str, program: Program, host: str) -> None:
    """Nothing is closed or waited for; connections may even have to be opened at the end."""
    running = program(
        """
client = flyq.sync.connect(address.replace("127.0.0.1", argv[1]))
producer = client.producer(linger_ms=60_000)
for number in range(5000):
    producer.send(argv[0], b"%d" % number)
consumer = iter(client.consumer(argv[0]))
""",
        topic,
        host,
    )
    assert (*running.communicate(timeout=60), running.returncode) == ("", "", 0)
    assert end_of(client, topic) == 5000


def test_host_names_are_resolved_until_exit(client: sync.Client, topic: str, program: Program) -> None:
    """In an exit handler ordinary thread pools take no work any more; a client may still have to connect."""
    running = program(
        """
import atexit
client = flyq.sync.connect(address.replace("127.0.0.1", "localhost"))
flyq.sync.connect(address).start()
def at_exit():
    with client.producer() as producer:
        producer.send_and_wait(argv[0], b"v")
atexit.register(at_exit)
""",
        topic,
    )
    assert (*running.communicate(timeout=60), running.returncode) == ("", "", 0)
    assert end_of(client, topic) == 1


@pytest.mark.parametrize("first_use", ["", "producer().send(argv[0], b'v')"], ids=["at exit", "earlier"])
def test_every_exit_handler_can_send(client: sync.Client, topic: str, program: Program, first_use: str) -> None:
    """Whenever it was registered, and even if it is the first to import `flyq.sync`."""
    running = program(
        f"""
import atexit, functools, logging.handlers
producer = functools.cache(lambda: flyq.sync.connect(address).producer(linger_ms=60_000))
class Shipper(logging.Handler):
    def emit(self, record):
        producer().send(argv[0], b"v")
logging.getLogger("audit").addHandler(logging.handlers.MemoryHandler(100, target=Shipper()))
logging.getLogger("audit").warning("sent by logging.shutdown")
atexit.register(lambda: producer().send(argv[0], b"v"))
{first_use}
atexit.register(lambda: producer().send(argv[0], b"v").add_done_callback(lambda _: print("delivered")))
""",
        topic,
    )
    assert (*running.communicate(timeout=60), running.returncode) == ("delivered\n", "", 0)
    assert end_of(client, topic) == 3 + bool(first_use)


def test_clearing_the_exit_handlers_closes_nothing(topic: str, program: Program) -> None:
    """`multiprocessing` does that in a new child, where a fork hook may already have sent."""
    text = """
import atexit
with flyq.sync.connect(address) as client, client.producer() as producer:
    atexit._clear()
    print(producer.send_and_wait(argv[0], b"v").offset)
"""
    assert program(text, topic).communicate(timeout=60) == ("0\n", "")


def test_exit_time_is_bounded(program: Program, silent: sync.Client) -> None:
    """A broker that never responds: exit takes about close_timeout_ms."""
    running = program(
        f"""
import atexit, time
@atexit.register
def flush_after_the_clients_own_handler():
    try:
        producer.flush()
    except TimeoutError:
        pass
client = flyq.sync.connect(argv[0], close_timeout_ms=300, request_timeout_ms={LONG_MS})
producer = client.producer(delivery_timeout_ms={LONG_MS}, raise_errors=False)
producer.send("t", b"v")
import threading
threading.Thread(target=lambda: producer.flush(), daemon=True).start()
print(time.monotonic(), flush=True)
""",
        silent_address(silent),
    )
    out, err = running.communicate(timeout=2 * HANG_SECONDS)
    assert running.returncode == 0
    assert only_delivery_failures(err), err
    assert time.monotonic() - float(out) < HANG_SECONDS


def test_other_threads_may_continue_after_the_main_one(client: sync.Client, topic: str, program: Program) -> None:
    running = program(
        """
import threading
client = flyq.sync.connect(address)
def work():
    with client.producer() as producer:
        threading.main_thread().join()
        for number in range(100):
            producer.send_and_wait(argv[0], b"v")
threading.Thread(target=work).start()
""",
        topic,
    )
    assert (*running.communicate(timeout=60), running.returncode) == ("", "", 0)
    assert end_of(client, topic) == 100


def test_sys_exit_in_a_forked_child(client: sync.Client, topic: str, program: Program) -> None:
    """The child ends as any program does; its parent's records are neither lost nor sent twice."""
    running = program(
        """
import os, warnings
warnings.filterwarnings("ignore", ".*multi-threaded", DeprecationWarning)  # Python 3.12 warns of any such fork
client = flyq.sync.connect(address)
producer = client.producer(linger_ms=60_000)
for number in range(100):
    producer.send(argv[0], b"v")
if os.fork() == 0:
    sys.exit(0)
assert os.wait()[1] == 0
""",
        topic,
    )
    assert (*running.communicate(timeout=60), running.returncode) == ("", "", 0)
    assert end_of(client, topic) == 100


def test_wrong_arguments_raise_in_the_calling_thread(client: sync.Client) -> None:
    with sync.timeout(HANG_SECONDS), pytest.raises(TypeError, match="unexpected keyword argument 'timeout'"):
        client.admin.list_topics(timeout=1)


def test_exit_leaves_time_for_a_slow_commit_after_a_stuck_producer(
    client: sync.Client, topic: str, program: Program
) -> None:
    running = program(
        """
import asyncio
from flyq.client.cluster.cluster import Cluster
from flyq.sync.inbox import Inbox
client = flyq.sync.connect(address, close_timeout_ms=4000)
producer = client.producer()
for value in b"a", b"b":
    producer.send_and_wait(argv[0], value)
consumer = client.consumer(argv[0], group_id=argv[0], auto_offset_reset="earliest", auto_commit_interval_ms=600_000)
records = iter(consumer)
next(records), next(records)
request = Cluster.request
async def slow(*args, **kwargs):
    await asyncio.sleep(1.2)
    return await request(*args, **kwargs)
Cluster.request, Inbox.drain = slow, lambda _: asyncio.sleep(600)
""",
        topic,
    )
    _, err = running.communicate(timeout=60)
    assert running.returncode == 0, err
    assert client.admin.group_offsets(topic)[TopicPartition(topic, 0)].offset == 1
