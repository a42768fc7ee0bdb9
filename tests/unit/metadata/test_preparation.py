"""Large snapshots and slow commands are computed outside the event loop, with the same result."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest

from flyq.broker.services.proposer import Proposer
from flyq.metadata.commands.commands import (
    AddPartitions,
    CreateTopic,
    DeleteTopic,
    FenceBroker,
    PartitionAtEpoch,
    ReplaceTopic,
    Resign,
    encode_command,
)
from flyq.metadata.commands.group_commands import OffsetReset, ResetOffsets
from flyq.metadata.controller import group_topics
from flyq.metadata.snapshot import group_snapshot
from flyq.metadata.snapshot.snapshot import decode_image
from flyq.model import cbor
from flyq.model.errors import CorruptState, TopicExists
from tests.support.metadata.groups import TOPIC, Cluster, register

DELETE = encode_command(DeleteTopic(TOPIC))


@pytest.fixture(autouse=True)
def one_group_is_many(monkeypatch):
    monkeypatch.setattr(group_topics, "MANY_GROUPS_BYTES", 1)


def with_groups(count=3):
    cluster = Cluster()
    for number in range(count):
        cluster.ok(ResetOffsets(1, b"g%d" % number, [OffsetReset(TOPIC, 0, number)], 1))
    return cluster.machine


@pytest.mark.parametrize(
    "command",
    [
        DELETE,
        DELETE[:-1],
        *map(
            encode_command,
            [CreateTopic("u", 1, 1), AddPartitions(TOPIC, 6, 4), ReplaceTopic(TOPIC, 4, CreateTopic("t", 1, 1))],
        ),
    ],
    ids=["delete", "malformed", "create", "add", "rejected"],
)
def test_a_prepared_command_has_the_same_outcome(command, monkeypatch):
    machine, control = with_groups(), with_groups()
    expected = control.apply(100, command)
    machine.preparation(100, command)()
    assert machine.image == expected.before
    monkeypatch.delattr("flyq.metadata.machine._outcome")
    assert machine.apply(100, command) == expected and machine.image == control.image
    assert machine.take_deleted_topics() == control.take_deleted_topics()


@pytest.mark.parametrize(
    "command",
    [FenceBroker(1, 1), register(1, 2), Resign(1, [PartitionAtEpoch(TOPIC, number, 0) for number in range(500)])],
    ids=["fence", "register", "resign"],
)
def test_a_command_over_many_partitions_is_prepared(command, monkeypatch):
    machine, control, data = with_groups(), with_groups(), encode_command(command)
    monkeypatch.setattr("flyq.metadata.machine.MANY_PARTITIONS", machine.image.partition_count)
    assert machine.preparation(100, encode_command(Resign(1, [PartitionAtEpoch(TOPIC, 0, 0)]))) is None
    expected = control.apply(100, data)
    machine.preparation(100, data)()
    monkeypatch.delattr("flyq.metadata.machine._outcome")
    assert machine.apply(100, data) == expected


def test_a_preparation_for_a_replaced_image_is_not_used():
    machine, control = with_groups(), with_groups(5)
    work = machine.preparation(100, DELETE)
    machine.restore(control.snapshot(), 99)
    work()
    assert machine.apply(100, DELETE) == control.apply(100, DELETE)


def test_small_failovers_and_small_clusters_need_no_thread():
    assert with_groups().preparation(100, encode_command(FenceBroker(1, 1))) is None
    assert with_groups(0).preparation(100, DELETE) is None


async def test_a_dry_run_visits_the_groups_in_a_thread(monkeypatch):
    image, threads = with_groups().image, []
    proposer = Proposer(SimpleNamespace(image=lambda: image))
    monkeypatch.setattr(group_topics, "_consumes", lambda *_: threads.append(threading.current_thread()))
    await proposer.validate_topic_change(DeleteTopic(TOPIC))
    assert threads and threading.current_thread() not in threads
    with pytest.raises(TopicExists):
        await proposer.validate_topic_change(CreateTopic("t", 1, 1))


def test_a_prepared_snapshot_is_restored_without_decoding(monkeypatch):
    machine, source, other = with_groups(1), with_groups(5), with_groups(2)
    data, before = source.snapshot(), machine.image
    assert machine.restore_preparation(data) is None
    monkeypatch.setattr("flyq.metadata.machine.LARGE_SNAPSHOT_BYTES", 1)
    machine.restore_preparation(data)()
    assert machine.image is before
    machine.restore(other.snapshot(), 99)
    assert machine.image == other.image
    machine.restore_preparation(data)()
    monkeypatch.delattr("flyq.metadata.machine.decode_image")
    machine.restore(data, 100)
    assert machine.image == source.image


@pytest.mark.parametrize("has_tombstones", [False, True])
def test_the_largest_piece_of_a_snapshot_does_not_grow_with_the_groups(has_tombstones, monkeypatch):
    def largest_piece(groups):
        machine, pieces, decode = with_groups(groups), [], cbor.decode_next
        if has_tombstones:
            machine.apply(1_000, DELETE)
        with monkeypatch.context() as patch:
            patch.setattr(cbor, "decode_next", lambda *args, **more: pieces.append(decode(*args, **more)) or pieces[-1])
            assert decode_image(machine.snapshot()) == machine.image
        return max(len(cbor.encode(piece)) for piece in pieces)

    assert largest_piece(300) == largest_piece(3)


def test_a_snapshot_of_the_wrong_length_is_corrupt():
    data = with_groups().snapshot()
    for damaged in (data + b"\0", b"\x9b" + b"\xff" * 8, b"\x99\0", *(data[:size] for size in range(len(data)))):
        with pytest.raises(CorruptState):
            decode_image(damaged)


def test_a_snapshot_encodes_only_the_offsets_that_changed(monkeypatch):
    machine, control, encoded, fields = with_groups(50), with_groups(50), [], group_snapshot._offset_fields
    machine.snapshot()
    for each in (machine, control):
        each.apply(100, encode_command(ResetOffsets(1, b"g7", [OffsetReset(TOPIC, 0, 99)], 2)))
    expected = control.snapshot()
    monkeypatch.setattr(group_snapshot, "_offset_fields", lambda group: encoded.append(group) or fields(group))
    assert machine.snapshot() == expected and encoded == [machine.image.groups.group(b"g7")]
