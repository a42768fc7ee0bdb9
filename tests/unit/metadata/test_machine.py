"""The state machine accepts any input and is deterministic. Its snapshots and deltas match its image."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.host import accelerator
from flyq.metadata.commands.commands import (
    AddPartitions,
    AlterTopicConfigs,
    BrokerEndpoint,
    Command,
    CreateTopic,
    DeleteTopic,
    RegisterBroker,
    decode_command,
    encode_command,
)
from flyq.metadata.image.delta import Delta, delta_between
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import MetadataMachine
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model import cbor
from flyq.model.errors import CorruptState, FlyqError, InvalidRequest, MalformedCbor
from flyq.model.limits import MAX_COMMAND_BYTES

COMMANDS: list[Command] = [
    RegisterBroker(0, 1, b"12345678", {"client": BrokerEndpoint("host", 1)}, "rack"),
    CreateTopic("orders", 2, 1, {"retention.ms": "1d"}, 5),
    AlterTopicConfigs(2, {"flush.ms": "7"}, ["retention.ms"], {"flush.ms": None}),
    AddPartitions(2, 3, 2),
    DeleteTopic(2),
]


def machine(*commands: Command) -> MetadataMachine:
    made = MetadataMachine("cluster-1")
    for index, command in enumerate(commands, 1):
        assert made.apply(index, encode_command(command)).reply.ok
    return made


@pytest.mark.parametrize("command", COMMANDS, ids=lambda c: type(c).__name__)
def test_commands_round_trip(command: Command) -> None:
    assert decode_command(encode_command(command)) == command


def test_a_command_is_applied_once_decided() -> None:
    made = machine(*COMMANDS[:4])
    topic = made.image.topic("orders")
    assert topic is not None
    assert topic.configs == {"flush.ms": "7"}
    assert len(topic.partitions) == 3
    outcome = made.apply(5, encode_command(DeleteTopic(2)))
    assert outcome.after is made.image
    assert outcome.before.topic("orders") is topic
    assert outcome.after.topics == ()


def test_a_refused_command_changes_nothing() -> None:
    made = machine(*COMMANDS[:2])
    before = made.image
    outcome = made.apply(9, encode_command(CreateTopic("orders", 1, 1)))
    assert not outcome.reply.ok
    assert outcome.records == ()
    assert made.image is before is outcome.before is outcome.after
    assert before.index == 2


# -- any bytes --------------------------------------------------------------------------------------------


def assert_total(made: MetadataMachine, data: bytes) -> None:
    before, snapshot = made.image, made.snapshot()
    outcome = made.apply(100, data)
    assert outcome.reply.code != FlyqError.code, outcome.reply.message
    if not outcome.records:
        assert made.image is before
        assert made.snapshot() == snapshot
    assert len(outcome.reply.message) < 2000


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.binary(max_size=200))
def test_any_bytes_change_nothing_and_raise_nothing(data: bytes) -> None:
    made = machine(*COMMANDS[:2])
    before = made.image
    assert_total(made, data)
    assert made.image is before


JSONISH = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**64), 2**64 - 1)
    | st.floats()
    | st.text(max_size=10)
    | st.binary(max_size=10)
    | st.sampled_from(["orders", "flush.ms", "client", "retention.ms", "1d", 1, 2, 3]),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=8,
)
FIELDS = [
    "name", "partitions", "replication_factor", "configs", "time_ms", "topic_id", "set", "remove", "expected",
    "count_total", "expected_count", "broker_id", "incarnation", "nonce", "endpoints", "rack",
]  # fmt: skip
TYPES = ["create-topic", "delete-topic", "alter-topic-configs", "add-partitions", "register-broker", "other"]


@pytest.mark.slow
@settings(deadline=None, max_examples=250)
@given(
    st.fixed_dictionaries({"type": st.sampled_from(TYPES)}),
    st.dictionaries(st.sampled_from(FIELDS), JSONISH, max_size=6),
    st.sampled_from(COMMANDS),
)
def test_any_fields_raise_nothing(kind: dict[str, Any], fields: dict[str, Any], base: Command) -> None:
    made = machine(*COMMANDS[:2])
    assert_total(made, cbor.encode(kind | fields))
    valid = cbor.decode(encode_command(base))
    assert_total(made, cbor.encode(valid | fields))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        cbor.encode({"type": "create-topic"}),
        cbor.encode({"type": "create-topic", "name": "a", "partitions": 1, "replication_factor": 1, "extra": 1}),
        cbor.encode({"type": "create-topic", "name": "a", "partitions": 2**63, "replication_factor": 1}),
        cbor.encode({"type": "delete-topic", "topic_id": 0}),
        cbor.encode({"type": "no-such-command"}),
        cbor.encode([1, 2, 3]),
        encode_command(DeleteTopic(2)) + b"\0",
        b"\xc0" + encode_command(DeleteTopic(2)),
        b"x" * (MAX_COMMAND_BYTES + 1),
    ],
)
def test_malformed_commands_are_named(data: bytes) -> None:
    with pytest.raises((MalformedCbor, InvalidRequest)):
        decode_command(data)
    assert machine().apply(1, data).reply.code in (MalformedCbor.code, InvalidRequest.code)


def test_a_command_over_the_limit_is_not_encoded() -> None:
    configs = {f"key-{n}": "x" * 1000 for n in range(1100)}
    with pytest.raises(InvalidRequest, match=str(MAX_COMMAND_BYTES)):
        encode_command(AlterTopicConfigs(1, configs))


def test_running_out_of_memory_does_not_reject_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """It raises, which stops the broker (R6); after a refusal its state would differ from the other brokers'."""

    class Starved:
        def __init__(self, *_: object, **__: object) -> None:
            pass

        def decode(self, **_: object) -> None:
            raise MemoryError

    monkeypatch.setattr(accelerator, "ENABLED", False)
    monkeypatch.setattr(cbor, "CBORDecoder", Starved)
    monkeypatch.setattr(cbor, "_idle_decoders", [])
    with pytest.raises(MemoryError):
        MetadataMachine("cluster-1").apply(1, encode_command(COMMANDS[0]))


def test_a_defect_in_a_handler_costs_one_command_only(monkeypatch: pytest.MonkeyPatch) -> None:
    made = machine(*COMMANDS[:2])
    before = made.image

    def broken(*_: Any) -> Any:
        raise KeyError("a defect")

    monkeypatch.setattr("flyq.metadata.machine.handle", broken)
    reply = made.apply(9, encode_command(DeleteTopic(2))).reply
    assert reply.code == FlyqError.code
    assert "a defect" in reply.message
    assert made.image is before


# -- histories --------------------------------------------------------------------------------------------

NAMES = st.sampled_from(["a", "b", "c", "bad name"])
IDS = st.integers(1, 30)
CONFIGS = st.dictionaries(
    st.sampled_from(["flush.ms", "retention.ms", "min.insync.replicas"]), st.sampled_from(["1", "2", "3"]), max_size=2
)
HISTORY = st.lists(
    st.one_of(
        st.builds(CreateTopic, NAMES, st.integers(0, 4), st.integers(1, 3), CONFIGS, st.integers(0, 9)),
        st.builds(DeleteTopic, IDS),
        st.builds(AlterTopicConfigs, IDS, CONFIGS, st.lists(st.sampled_from(["flush.ms", "retention.ms"]), max_size=2)),
        st.builds(AddPartitions, IDS, st.integers(1, 6), st.integers(1, 4)),
        st.builds(
            RegisterBroker, st.integers(0, 3), st.integers(1, 3), st.binary(min_size=8, max_size=8),
            st.just({"client": BrokerEndpoint("h", 1)}),
        ),
    ),
    max_size=30,
)  # fmt: skip


def check_counts(image: MetadataImage) -> None:
    assert sorted(image.topics_by_name) == list(image.topics)
    assert {t.topic_id: t for t in image.topics_by_name.values()} == dict(image.topics_by_id)
    assert image.partition_count == sum(len(t.partitions) for t in image.topics_by_id.values())


def check_image(image: MetadataImage) -> None:
    check_counts(image)
    for topic in image.topics_by_id.values():
        for number, p in enumerate(topic.partitions):
            assert p.id == (topic.topic_id, number)
            # I11: a leader is in the ISR and is not fenced; ISR and ELR are disjoint; an ELR only while ISR < M
            assert p.leader is None or (p.leader in p.isr and p.leader not in image.fenced)
            assert set(p.isr) | set(p.elr) <= set(p.replicas) <= set(image.brokers)
            assert not set(p.isr) & set(p.elr)
            assert len(p.isr) < image.min_insync(p) or not p.elr
            assert p.recovery_epoch <= p.leader_epoch


def patched(image: MetadataImage, delta: Delta) -> dict[tuple[int, int], Any]:
    """The partitions of `image` after `delta`."""
    found: dict[tuple[int, int], Any] = {p.id: p for t in image.topics_by_id.values() for p in t.partitions}
    for placed in delta.deleted:
        assert found.pop(placed.partition.id) == placed.partition
    for moved in delta.changed:
        assert found[moved.before.id] == moved.before
        found[moved.after.id] = moved.after
    for placed in delta.created:
        assert placed.partition.id not in found
        found[placed.partition.id] = placed.partition
    return found


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(HISTORY)
def test_histories_are_deterministic_and_deltas_lead_from_image_to_image(history: list[Command]) -> None:
    first, second = MetadataMachine("c"), MetadataMachine("c")
    start = first.image
    for index, command in enumerate([*COMMANDS[:1], *history], 1):
        data = encode_command(command)
        outcome = first.apply(index, data)
        check_image(first.image)
        narrow = delta_between(outcome.before, outcome.after, outcome.records)
        assert narrow == delta_between(outcome.before, outcome.after)
        assert patched(outcome.before, narrow) == patched(outcome.after, delta_between(start, start))
        assert second.apply(index, data).reply == outcome.reply
        if index % 7 == 0:
            restored = MetadataMachine("c")
            restored.restore(second.snapshot(), index)
            second = restored
        assert second.image == first.image
        assert second.snapshot() == first.snapshot()
    whole = delta_between(start, first.image)
    assert patched(start, whole) == patched(first.image, delta_between(start, start))


def test_a_delta_names_what_a_broker_must_do() -> None:
    made = machine(*COMMANDS[:2])
    alter = made.apply(3, encode_command(COMMANDS[2]))
    delta = delta_between(alter.before, alter.after, alter.records)
    assert [topic.name for topic in delta.reconfigured] == ["orders"]
    assert (delta.created, delta.deleted, delta.changed, delta.brokers) == ((), (), (), ())
    add = made.apply(4, encode_command(COMMANDS[3]))
    delta = delta_between(add.before, add.after, add.records).on_broker(0)
    assert [placed.partition.id for placed in delta.created] == [(2, 2)]
    assert delta_between(add.before, add.after, add.records).on_broker(1).created == ()
    gone = made.apply(5, encode_command(COMMANDS[4]))
    delta = delta_between(gone.before, gone.after, gone.records)
    assert [(placed.topic.name, placed.partition.id) for placed in delta.deleted] == [
        ("orders", (2, 0)),
        ("orders", (2, 1)),
        ("orders", (2, 2)),
    ]


# -- snapshots --------------------------------------------------------------------------------------------


def test_a_snapshot_is_the_image() -> None:
    made = machine(*COMMANDS[:4])
    assert decode_image(encode_image(made.image)) == made.image
    assert decode_image(made.snapshot()).partition_count == 3


def test_a_wrong_snapshot_changes_nothing() -> None:
    made = machine(*COMMANDS[:4])
    data, before = made.snapshot(), made.image
    value = cbor.decode(data)
    version = cbor.encode([3, *value[1:]])
    twice = cbor.encode([*value[:3], value[3] * 2, *value[4:]])
    twins = cbor.encode([*value[:4], value[4] * 2, *value[5:]])
    empty = cbor.encode([*value[:4], [[*value[4][0][:4], []]], *value[5:]])
    foreign = cbor.encode([2, "other", *value[2:]])
    for bad in (b"", data[:-1], data + b"\0", version, twice, twins, empty, foreign, cbor.encode({}), cbor.encode([])):
        with pytest.raises(CorruptState, match="metadata snapshot"):
            made.restore(bad, 4)
    with pytest.raises(CorruptState, match="index 4"):
        made.restore(data, 3)
    assert made.image is before


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(st.integers(0, 10_000), st.integers(0, 7))
def test_a_damaged_snapshot_is_refused_or_reads(at: int, bit: int) -> None:
    """Checksums are above this; here: `CorruptState` or an image, no other error."""
    made = machine(*COMMANDS[:4])
    data = bytearray(made.snapshot())
    data[at % len(data)] ^= 1 << bit
    try:
        found = decode_image(bytes(data))
    except CorruptState:
        return
    check_counts(found)
