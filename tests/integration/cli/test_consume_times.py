"""Time ranges of `flyq consume`."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from flyq import Message, sync

pytestmark = pytest.mark.slow

BASE, FUTURE = 1_714_564_800_000, 10**13


@pytest.mark.parametrize(
    ("times", "by_offsets", "warns"),
    [
        pytest.param([5, 10, 19, 20, 30], [10, 19], False, id="ordered"),
        pytest.param([5, 4, 12, 11, 30, 25], [12, 11], False, id="unordered within the bounds"),
        pytest.param([1, 2], [], False, id="only earlier"),
        pytest.param([1, FUTURE, 2, 10, 11], [], True, id="one wrong clock"),
        pytest.param([10, *[FUTURE] * 1500, 11], [10], True, id="many wrong clocks"),
        pytest.param([5, 10, 20, 6, 11, 21], [10], True, id="backfill"),
        pytest.param([*[30] * 1500, 10], [], True, id="later file first"),
        pytest.param([10, 5, 11], [10, 5, 11], True, id="late record"),
    ],
)
def test_a_range(flyq, address, topic, times, by_offsets, warns):
    with sync.connect(address) as client, client.producer() as producer:
        client.admin.create_topics({(topic := topic + "kept"): {"num_partitions": 2, "configs": {"retention.ms": -1}}})
        producer.send_many(topic, [Message(b"%d" % time, timestamp=BASE + time) for time in times], partition=0)

    def consume(*options):
        code, out, err = flyq("consume", topic, "--no-progress", *options)
        assert code == 0
        return list(map(int, out.split())), err

    assert consume("--since", BASE + 10, "--until", BASE + 20) == ([t for t in times if 10 <= t < 20], "")
    assert consume("--since", BASE + 10, "-n", 2) == ([t for t in times if t >= 10][:2], "")
    assert consume("--until", BASE + 10) == ([t for t in times if t < 10], "")
    found, err = consume("-o", f"@{BASE + 10}:{BASE + 20}")
    assert (found, err.count("\n"), err.count("use --since and --until")) == (by_offsets, warns, warns)


@pytest.mark.parametrize("options", ["-g g", "-o end", "--where key=a", "--until 2h"])
def test_conflicting_options(flyq, options):
    code, _, err = flyq("consume", "t", "--since", "1h", *options.split())
    assert code == 2 and "--since" in err


@pytest.mark.parametrize("options", ["--since 1h", "-o start -e", "-o @1h:0s", "-g readers -e", "--where key=k"])
def test_a_read_to_the_end_waits_for_an_open_transaction(flyq, address, topic, options, monkeypatch):
    assert flyq("admin", "configs", "alter", topic, "-c", "index.secondary=key", "-y").code == 0
    monkeypatch.setattr("flyq.client.consumer.bounded._SILENT_RECHECKS", 1)
    is_open, is_awaited = threading.Event(), threading.Event()
    monkeypatch.setattr("flyq.cli.consume.command._warn", lambda text: "waiting for" in text and is_awaited.set())

    def transact():
        with client.producer(transactional_id=topic) as producer, producer.transaction():
            producer.send_and_wait(topic, b"open", key=b"k", timestamp=earlier)
            with client.producer() as other:
                other.send(topic, b"later", key=b"k", timestamp=earlier)
            is_open.set()
            assert is_awaited.wait(20)

    earlier = int(time.time() - 60) * 1000
    with sync.connect(address) as client, ThreadPoolExecutor() as pool:
        writing = pool.submit(transact)
        assert is_open.wait(20)
        assert flyq("consume", topic, *options.split()) == (0, b"open\nlater\n", "")
        writing.result()
