"""Where a group starts, on a real broker. Even with "latest", nothing written after it subscribed is skipped."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest

from flyq import Retry, TopicPartition, sync
from flyq.client.cluster import leaders
from flyq.model.errors import HandlerFailed, NotLeader
from tests.support.clients.sync import Program

pytestmark = pytest.mark.slow

LATEST: dict[str, Any] = {"auto_offset_reset": "latest"}


def write(address: str, topic: str, partitions: int, value: bytes) -> None:
    """Write one record to each partition."""
    with sync.connect(address) as client, client.producer() as producer:
        for partition in range(partitions):
            producer.send_and_wait(topic, value, key=b"k", headers=[("h", b"v")], partition=partition)


def read(consumer: sync.Consumer, count: int) -> list[bytes | None]:
    values: list[bytes | None] = []
    deadline = time.monotonic() + 20
    while len(values) < count and time.monotonic() < deadline:
        values += [record.value for records in consumer.getmany(timeout_ms=100).values() for record in records]
    return values


def lag(client: sync.Client, group: str) -> int:
    return sum(each.records for each in client.admin.group_lag(group).values())


def change(client: sync.Client, topic: str, how: str, partitions: int = 3) -> None:
    if how == "grow":
        client.admin.create_partitions(topic, partitions)
    else:
        client.admin.delete_topics([topic])
        client.admin.create_topics({topic: {"num_partitions": partitions}})


@pytest.mark.parametrize("kind", ["member", "assigned", "manual commits"])
def test_a_group_without_offsets_reads_the_backlog(client: sync.Client, address: str, topic: str, kind: str) -> None:
    write(address, topic, 1, b"before")
    topics, partitions = ([], [TopicPartition(topic, 0)]) if kind == "assigned" else ([topic], [])
    commits = kind != "manual commits"
    with client.consumer(*topics, partitions=partitions, group_id=topic, enable_auto_commit=commits) as consumer:
        assert read(consumer, 1) == [b"before"]


def test_an_offset_beyond_the_log_skips_nothing(client: sync.Client, address: str, topic: str) -> None:
    write(address, topic, 1, b"before")
    with client.consumer(topic, group_id=topic) as consumer:
        consumer.seek(TopicPartition(topic, 0), 100)
        assert read(consumer, 1) == [b"before"]
    assert client.events.counts["offset_reset"]


@pytest.mark.parametrize("how", ["grow", "recreate"])
def test_topic_changes_while_the_worker_is_down(client: sync.Client, address: str, topic: str, how: str) -> None:
    write(address, topic, 1, b"before")
    with client.consumer(topic, group_id=topic, **LATEST):
        pass
    change(client, topic, how)
    write(address, topic, 3, b"after")
    assert lag(client, topic) == 3
    with client.consumer(topic, group_id=topic, **LATEST) as consumer:
        assert read(consumer, 3) == [b"after"] * 3
        consumer.commit()
    assert lag(client, topic) == 0


@pytest.mark.parametrize("kind", ["member", "assigned", "no group"])
def test_topic_is_recreated_while_the_worker_is_up(client: sync.Client, address: str, topic: str, kind: str) -> None:
    tp = TopicPartition(topic, 0)
    group = None if kind == "no group" else topic
    topics, partitions = ([topic], []) if kind == "member" else ([], [tp])
    for _ in range(3):
        write(address, topic, 1, b"before")
    with client.consumer(*topics, partitions=partitions, group_id=group, **LATEST) as consumer:
        change(client, topic, "recreate", 1)
        write(address, topic, 1, b"after")
        deadline = time.monotonic() + 20
        while kind != "member" and not client.events.counts["offset_reset"] and time.monotonic() < deadline:
            time.sleep(0.01)  # without membership, reading a topic that is known as deleted raises
        assert read(consumer, 1) == [b"after"]
        consumer.getmany()  # marks the record as processed
    if group is not None:
        assert client.admin.group_offsets(group)[tp].offset == 1


def test_worker_is_killed_before_its_first_commit(
    client: sync.Client, address: str, topic: str, program: Program
) -> None:
    write(address, topic, 1, b"before")
    worker = program(
        "import flyq.sync\n"
        "with flyq.sync.connect(address).consumer(argv[0], group_id=argv[0], auto_offset_reset='latest'):\n"
        "    print('entered', flush=True)\n"
        "    input()\n",
        topic,
    )
    assert worker.stdout.readline() == "entered\n"
    worker.kill()
    write(address, topic, 1, b"after")
    assert lag(client, topic) == 1
    # Without membership, so as not to wait for the dead member's session.
    with client.consumer(partitions=[TopicPartition(topic, 0)], group_id=topic, **LATEST) as consumer:
        assert read(consumer, 1) == [b"after"]


def test_an_assigned_topic_was_recreated_by_another_client(client: sync.Client, address: str, topic: str) -> None:
    settings: dict[str, Any] = {"partitions": [TopicPartition(topic, 0)], "group_id": topic, **LATEST}
    with client.consumer(**settings):
        pass
    with sync.connect(address) as other:
        change(other, topic, "recreate", 1)
    write(address, topic, 1, b"after")
    with client.consumer(**settings) as consumer:
        assert read(consumer, 1) == [b"after"]


def test_a_start_offset_is_not_a_commit(client: sync.Client, address: str, topic: str) -> None:
    write(address, topic, 1, b"before")
    settings: dict[str, Any] = {"partitions": [TopicPartition(topic, 0)], "group_id": topic}
    with (
        client.consumer(auto_commit_interval_ms=3_600_000, **settings, **LATEST) as first,
        client.consumer(**settings) as consumer,
    ):
        assert first.committed() == {TopicPartition(topic, 0): None}
        assert read(consumer, 1) == [b"before"]


def test_a_new_partition_has_lost_its_first_records(client: sync.Client, address: str, topic: str) -> None:
    with client.consumer(topic, group_id=topic, **LATEST):
        pass
    change(client, topic, "recreate", 1)
    write(address, topic, 1, b"deleted")
    write(address, topic, 1, b"kept")
    client.admin.delete_records({TopicPartition(topic, 0): 1})
    with client.consumer(topic, group_id=topic, **LATEST) as consumer:
        assert read(consumer, 1) == [b"kept"]


def test_subscribe_fixes_the_starting_point(client: sync.Client, address: str, topic: str) -> None:
    other = f"{topic}-other"
    client.admin.create_topics([other])
    write(address, other, 1, b"before")
    with client.consumer(topic, group_id=topic, **LATEST) as consumer:
        consumer.subscribe(topic, other)
        write(address, other, 1, b"after")
        assert read(consumer, 1) == [b"after"]


def test_positions_can_be_used_right_after_entering(client: sync.Client, address: str, topic: str) -> None:
    tp = TopicPartition(topic, 0)
    write(address, topic, 1, b"before")
    with client.consumer(topic, group_id=topic, **LATEST) as consumer:
        assert consumer.assignment == {tp}
        assert consumer.position(tp) == 1
        consumer.seek_to_beginning()
        assert read(consumer, 1) == [b"before"]


def test_a_seek_covers_partitions_that_are_still_to_be_released(client: sync.Client, address: str, topic: str) -> None:
    change(client, topic, "grow", 2)
    write(address, topic, 2, b"before")
    release = threading.Event()

    class Slow:
        def on_partitions_revoked(self, partitions: list[TopicPartition]) -> None:
            release.wait(20)

    with (
        client.consumer(topic, group_id=topic, **LATEST, listener=Slow()),
        client.consumer(topic, group_id=topic, **LATEST) as second,
    ):
        assert not second.assignment
        second.seek_to_beginning()
        release.set()
        assert read(second, 1) == [b"before"]


def test_a_listener_can_use_the_consumer_being_entered(client: sync.Client, address: str, topic: str) -> None:
    write(address, topic, 1, b"before")

    class Rewind:
        def on_partitions_assigned(self, partitions: list[TopicPartition]) -> None:
            consumer.seek_to_beginning(*partitions)

    with client.consumer(topic, group_id=topic, **LATEST, listener=Rewind()) as consumer:
        assert read(consumer, 1) == [b"before"]


@pytest.mark.parametrize("auto_commit", [True, False])
@pytest.mark.parametrize("reset", [None, "latest"])
def test_the_offset_is_below_the_log_start(
    client: sync.Client, address: str, topic: str, reset: str | None, auto_commit: bool
) -> None:
    tp = TopicPartition(topic, 0)
    write(address, topic, 1, b"before")
    with client.consumer(topic, group_id=topic, enable_auto_commit=auto_commit) as consumer:
        assert read(consumer, 1) == [b"before"]
        consumer.commit()
    write(address, topic, 1, b"deleted")
    write(address, topic, 1, b"kept")
    client.admin.delete_records({tp: 2})
    settings: dict[str, Any] = {"auto_offset_reset": reset} if reset else {}
    with client.consumer(topic, group_id=topic, **settings) as consumer:
        deadline = time.monotonic() + 20
        while not client.events.counts["offset_reset"] and time.monotonic() < deadline:
            time.sleep(0.01)
        assert consumer.position(tp) == (3 if reset else 2)


@pytest.mark.parametrize("how", ["grow", "recreate"])
def test_explicit_latest_without_commits_always_starts_at_the_end(
    client: sync.Client, address: str, topic: str, how: str
) -> None:
    settings: dict[str, Any] = {"group_id": topic, "auto_offset_reset": "latest", "enable_auto_commit": False}
    with client.consumer(topic, **settings):
        change(client, topic, how)
    assert not client.admin.group_offsets(topic)
    write(address, topic, 3, b"missed")
    with client.consumer(topic, **settings) as consumer:
        write(address, topic, 3, b"live")
        assert read(consumer, 3) == [b"live"] * 3


def test_explicit_latest_with_manual_commits_reads_new_partitions(
    client: sync.Client, address: str, topic: str
) -> None:
    settings: dict[str, Any] = {"group_id": topic, "auto_offset_reset": "latest", "enable_auto_commit": False}
    with client.consumer(topic, **settings) as consumer:
        write(address, topic, 1, b"first")
        assert read(consumer, 1) == [b"first"]
        consumer.commit()
    change(client, topic, "grow")
    write(address, topic, 3, b"after")
    with client.consumer(topic, **settings) as consumer:
        assert read(consumer, 3) == [b"after"] * 3


def test_a_partition_has_no_leader_at_subscription(address: str, topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    tp = TopicPartition(topic, 0)
    write(address, topic, 1, b"before")
    elected, locate = threading.Event(), leaders.group_by_leader

    async def locate_once_elected(*args: Any) -> Any:
        return await locate(*args) if elected.is_set() else ({}, {tp: NotLeader("no leader")})

    monkeypatch.setattr(leaders, "group_by_leader", locate_once_elected)
    with (
        sync.connect(address, request_timeout_ms=2000) as client,
        client.consumer(topic, group_id=topic, **LATEST) as consumer,
    ):
        write(address, topic, 1, b"after")
        elected.set()
        write(address, topic, 1, b"last")
        assert read(consumer, 2) == [b"after", b"last"]


def test_seeking_during_run_repeats_every_record_in_order(client: sync.Client, address: str, topic: str) -> None:
    seen: list[int] = []

    def handle(record: Any) -> None:
        seen.append(record.offset)
        if seen == [0, 1]:
            consumer.seek_to_beginning()
        if record.offset == 3:
            raise ValueError("stop")

    with client.consumer(topic, group_id=topic, **LATEST) as consumer:
        for _ in range(4):
            write(address, topic, 1, b"value")
        with pytest.raises(HandlerFailed):
            consumer.run(handle, retry=Retry(attempts=1))
    assert seen == [0, 1, 0, 1, 2, 3]
    assert client.admin.group_offsets(topic)[TopicPartition(topic, 0)].offset == 3
