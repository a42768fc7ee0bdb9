"""Rules M1-M9 on a three-broker cluster, and arbitrary command histories (I11, R6)."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.metadata.commands.commands import (
    AllocateProducerIds,
    AlterClusterConfigs,
    AlterIsr,
    AlterTopicConfigs,
    BrokerEndpoint,
    BumpProducerEpoch,
    Command,
    CreateTopic,
    DropReplica,
    ElectPreferred,
    FenceBroker,
    IsrProposal,
    PartitionAtEpoch,
    RegisterBroker,
    Resign,
    SetFeatureLevel,
    UncleanRecover,
    UnfenceBroker,
    encode_command,
)
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.metadata.machine import MetadataMachine, Outcome
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import FlyqError, InvalidRequest, MetadataConflict
from flyq.model.ids import PartitionId

BROKERS = (1, 2, 3)


class Cluster:
    """A metadata machine, its index, and one topic `orders` of RF 3 and M 2."""

    def __init__(self, brokers: tuple[int, ...] = BROKERS, replication_factor: int = 3) -> None:
        self.machine = MetadataMachine("c")
        self.index = 0
        for broker in brokers:
            self.register(broker, 1)
        self.topic = self.run(CreateTopic("orders", 3, replication_factor, {}, 0)).reply.payload["topic_id"]

    def run(self, command: Command) -> Outcome:
        self.index += 1
        outcome: Outcome = self.machine.apply(self.index, encode_command(command))
        return outcome

    def ok(self, command: Command) -> Any:
        return self.run(command).reply.unwrap()

    def refused(self, command: Command, error: type[FlyqError]) -> None:
        before = self.machine.image
        with pytest.raises(error):
            self.run(command).reply.unwrap()
        assert self.machine.image is before

    def register(self, broker: int, incarnation: int, *, seen: bool = True, **more: Any) -> None:
        known = self.machine.image.brokers.get(broker)
        nonce = bytes([broker, incarnation]) * 8
        tried = [(incarnation, nonce)]
        if known is not None and seen:
            tried.append((known.incarnation, known.nonce))
        endpoints = {"client": BrokerEndpoint(f"b{broker}", 7171)}
        self.ok(RegisterBroker(broker, incarnation, nonce, endpoints, None, tried, **more))

    def partition(self, number: int = 0) -> PartitionState:
        found = self.machine.image.partition(PartitionId(self.topic, number))
        assert found is not None
        return found

    def led(self, number: int = 0, **other: int) -> PartitionAtEpoch:
        epoch = other.get("leader_epoch", self.partition(number).leader_epoch)
        return PartitionAtEpoch(self.topic, number, epoch)

    def propose(self, isr: list[int], incarnations: dict[str, int] | None = None, **other: int) -> Outcome:
        p = self.partition()
        proposal = IsrProposal(
            self.topic,
            0,
            other.get("leader_epoch", p.leader_epoch),
            other.get("partition_epoch", p.partition_epoch),
            isr,
            incarnations or {},
        )
        return self.run(AlterIsr(other.get("broker", p.leader or 0), [proposal]))


def test_a_topic_begins_with_all_replicas_in_sync() -> None:
    p = Cluster().partition()
    assert (p.leader, sorted(p.isr), p.elr, p.leader_epoch) == (p.replicas[0], [1, 2, 3], (), 1)


# -- M2: fence ---------------------------------------------------------------------------------------------


def test_a_fenced_leader_is_replaced_and_keeps_out_of_the_isr() -> None:
    cluster = Cluster()
    before = cluster.partition()
    cluster.ok(FenceBroker(before.replicas[0], 1))
    after = cluster.partition()
    assert after.leader == before.replicas[1]
    assert before.replicas[0] not in after.isr
    assert after.elr == (), "the ISR still has M members"
    assert after.leader_epoch == before.leader_epoch + 1
    assert after.partition_epoch == before.partition_epoch + 1


def test_below_m_the_elr_keeps_complete_replicas() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition().replicas
    cluster.ok(FenceBroker(first, 1))
    cluster.ok(FenceBroker(second, 1))
    p = cluster.partition()
    assert (p.isr, p.elr, p.leader) == ((third,), (second,), third)
    cluster.ok(FenceBroker(third, 1))
    p = cluster.partition()
    assert (p.isr, set(p.elr), p.leader) == ((), {second, third}, None)
    cluster.ok(UnfenceBroker(first, 1))
    assert cluster.partition().leader is None, "nobody outside ISR u ELR is ever elected"
    cluster.ok(UnfenceBroker(second, 1))
    p = cluster.partition()
    assert (p.isr, p.elr, p.leader) == ((second,), (third,), second)


def test_fencing_names_the_incarnation() -> None:
    cluster = Cluster()
    cluster.refused(FenceBroker(1, 7), MetadataConflict)
    cluster.refused(FenceBroker(9, 1), MetadataConflict)
    cluster.refused(UnfenceBroker(1, 7), MetadataConflict)
    cluster.ok(FenceBroker(1, 1))
    image = cluster.machine.image
    cluster.ok(FenceBroker(1, 1))
    assert cluster.machine.image is image, "twice changes nothing"


# -- M1: register ------------------------------------------------------------------------------------------


def test_a_restarted_leader_loses_leadership() -> None:
    cluster = Cluster()
    before = cluster.partition()
    cluster.register(before.replicas[0], 2)
    after = cluster.partition()
    assert after.leader == before.replicas[1]
    assert after.leader_epoch >= before.leader_epoch + 1
    assert before.replicas[0] not in after.isr


def test_a_clean_restart_of_a_lone_replica_is_elected_at_once() -> None:
    cluster = Cluster((1,), 1)
    before = cluster.partition()
    cluster.register(1, 2)
    after = cluster.partition()
    assert (after.leader, after.isr, after.data_loss_possible) == (1, (1,), False)
    assert after.leader_epoch > before.leader_epoch


@pytest.mark.parametrize("why", ["lossy", "old life"])
def test_a_lone_replica_that_may_have_lost_something_is_elected_and_flagged(why: str) -> None:
    cluster = Cluster((1,), 1)
    if why == "lossy":
        cluster.register(1, 2, lossy=[(cluster.topic, 0)])
    else:
        cluster.register(1, 2, seen=False)
    p = cluster.partition()
    assert (p.leader, p.isr, p.data_loss_possible, p.recovery_epoch) == (1, (1,), True, p.leader_epoch)
    assert cluster.partition(1).data_loss_possible is (why == "old life")


def test_a_lone_damaged_replica_waits_for_an_operator() -> None:
    cluster = Cluster((1,), 1)
    cluster.register(1, 2, damaged=[(cluster.topic, 0)])
    p = cluster.partition()
    assert (p.leader, p.isr, p.elr) == (None, (), ())
    cluster.register(1, 3)
    assert cluster.partition().leader is None, "and the next life does not forget it"
    p = cluster.partition()
    cluster.ok(UncleanRecover(cluster.topic, 0, p.leader_epoch, p.partition_epoch, 1, 3, "ann", "accept the loss"))
    after = cluster.partition()
    assert (after.leader, after.data_loss_possible, after.recovery_epoch) == (1, True, after.leader_epoch)


@pytest.mark.parametrize("more", [{"lossy": True}, {"damaged": True}, {"seen": False}])
def test_a_replica_that_may_be_incomplete_leaves_the_elr(more: dict[str, Any]) -> None:
    cluster = Cluster()
    _, second, third = cluster.partition().replicas
    for broker in cluster.partition().replicas:
        cluster.ok(FenceBroker(broker, 1))
    assert set(cluster.partition().elr) == {second, third}
    names = {key: [(cluster.topic, 0)] for key in more if key != "seen"}
    cluster.register(second, 2, seen=more.get("seen", True), **names)
    assert second not in cluster.partition().elr
    assert cluster.partition().leader is None
    cluster.register(third, 2)
    assert cluster.partition().leader == third


def test_incarnations_only_rise() -> None:
    cluster = Cluster()
    nonce = bytes(16)
    cluster.refused(RegisterBroker(1, 1, nonce, {}), MetadataConflict)


# -- M3: ISR -----------------------------------------------------------------------------------------------


def test_the_isr_changes_at_exactly_the_epochs_that_were_seen() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition().replicas
    before = cluster.partition()
    assert cluster.propose([first, second], leader_epoch=0).after is cluster.machine.image
    assert cluster.partition() == before
    cluster.propose([first, second], partition_epoch=0)
    cluster.propose([first, second], broker=second)
    assert cluster.partition() == before
    cluster.propose([first, second])
    shrunk = cluster.partition()
    assert shrunk.isr == (first, second)
    cluster.propose([first, second, third], {str(third): 1}, partition_epoch=before.partition_epoch)
    assert cluster.partition() == shrunk, "a copy of the old epoch is dead"
    cluster.propose([first, second, third], {str(third): 1})
    assert sorted(cluster.partition().isr) == [1, 2, 3]


@pytest.mark.parametrize("case", ["fenced", "old life", "not a replica", "without the leader"])
def test_a_refused_proposal_uses_up_its_epoch(case: str) -> None:
    cluster = Cluster()
    first, second, third = cluster.partition().replicas
    cluster.propose([first, second])
    incarnations = {str(third): 1}
    isr = [first, second, third]
    if case == "fenced":
        cluster.ok(FenceBroker(third, 1))
    elif case == "old life":
        cluster.register(third, 2)
    elif case == "not a replica":
        isr, incarnations = [first, second, 9], {"9": 1}
    else:
        isr = [second]
    before = cluster.partition()
    cluster.propose(isr, incarnations)
    after = cluster.partition()
    assert (after.isr, after.partition_epoch) == (before.isr, before.partition_epoch + 1)


def test_a_shrink_below_m_fills_the_elr_and_growth_empties_it() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition().replicas
    cluster.propose([first])
    assert (cluster.partition().isr, set(cluster.partition().elr)) == ((first,), {second, third})
    cluster.propose([first, second], {str(second): 1})
    assert (cluster.partition().isr, cluster.partition().elr) == ((first, second), ())


# -- M4, M5, M8 --------------------------------------------------------------------------------------------


def test_a_leader_resigns_only_if_there_is_a_successor() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition().replicas
    assert cluster.ok(Resign(first, [cluster.led(leader_epoch=0)])) == {"changed": [False]}
    assert cluster.ok(Resign(second, [cluster.led()])) == {"changed": [False]}
    assert cluster.ok(Resign(first, [cluster.led()])) == {"changed": [True]}
    assert cluster.partition().leader == second
    cluster.ok(FenceBroker(first, 1))
    cluster.ok(FenceBroker(third, 1))
    assert cluster.ok(Resign(second, [cluster.led()])) == {"changed": [False]}
    assert cluster.partition().leader == second


@pytest.mark.parametrize("position", [0, 1, 2])
def test_a_dropped_replica_counts_for_nothing_and_the_epoch_rises(position: int) -> None:
    cluster = Cluster()
    broker = cluster.partition().replicas[position]
    before = cluster.partition()
    cluster.ok(DropReplica(broker, 1, [cluster.led()]))
    after = cluster.partition()
    assert broker not in (*after.isr, *after.elr)
    assert after.leader != broker
    assert after.leader_epoch == before.leader_epoch + 1
    cluster.refused(DropReplica(broker, 2, [cluster.led()]), MetadataConflict)


def test_a_dropped_member_of_the_elr_is_never_elected() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition().replicas
    cluster.ok(FenceBroker(first, 1))
    cluster.ok(FenceBroker(second, 1))
    assert cluster.partition().elr == (second,)
    cluster.ok(DropReplica(second, 1, [cluster.led()]))
    assert cluster.partition().elr == ()
    cluster.ok(FenceBroker(third, 1))
    cluster.ok(UnfenceBroker(second, 1))
    assert cluster.partition().leader is None


def test_unclean_recovery_requires_the_state_that_the_operator_saw() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition().replicas
    p = cluster.partition()
    cluster.refused(
        UncleanRecover(cluster.topic, 0, p.leader_epoch, p.partition_epoch, second, 1, "", ""), MetadataConflict
    )
    for broker in (first, second, third):
        cluster.ok(FenceBroker(broker, 1))
    cluster.ok(UnfenceBroker(first, 1))
    p = cluster.partition()
    assert p.leader is None
    for wrong in (
        {"leader_epoch": p.leader_epoch - 1}, {"partition_epoch": p.partition_epoch - 1}, {"incarnation": 2},
        {"broker_id": second},
    ):  # fmt: skip
        fields = {
            "leader_epoch": p.leader_epoch, "partition_epoch": p.partition_epoch, "broker_id": first, "incarnation": 1,
        } | wrong  # fmt: skip
        cluster.refused(UncleanRecover(cluster.topic, 0, **fields, operator="", reason=""), MetadataConflict)
    cluster.ok(UncleanRecover(cluster.topic, 0, p.leader_epoch, p.partition_epoch, first, 1, "ann", "why"))
    after = cluster.partition()
    assert (after.leader, after.isr, after.elr) == (first, (first,), ())
    assert (after.data_loss_possible, after.recovery_epoch) == (True, after.leader_epoch)


def test_the_preferred_leader_comes_back_only_in_sync() -> None:
    cluster = Cluster()
    first, second, _ = cluster.partition().replicas
    cluster.ok(FenceBroker(first, 1))
    cluster.ok(UnfenceBroker(first, 1))
    assert cluster.ok(ElectPreferred([cluster.led()])) == {"changed": [False]}
    cluster.propose([*cluster.partition().isr, first], {str(first): 1})
    assert cluster.partition().leader == second
    assert cluster.ok(ElectPreferred([cluster.led(leader_epoch=0), cluster.led()])) == {"changed": [False, True]}
    assert cluster.partition().leader == first


def test_a_change_of_m_settles_at_once() -> None:
    cluster = Cluster()
    first, *_ = cluster.partition().replicas
    cluster.propose([first])
    assert len(cluster.partition().elr) == 2
    cluster.ok(AlterTopicConfigs(cluster.topic, {"min.insync.replicas": "1"}))
    assert cluster.partition().elr == ()
    other = Cluster()
    other.propose([other.partition().replicas[0]])
    other.ok(AlterClusterConfigs({"min.insync.replicas": "1"}))
    assert other.partition().elr == ()
    other.refused(AlterClusterConfigs({"min.insync.replicas": "2"}, expected={"flush.ms": "1"}), MetadataConflict)


# -- M6, M9 ------------------------------------------------------------------------------------------------


def test_producer_ids_are_given_once() -> None:
    cluster = Cluster()
    blocks = [cluster.ok(AllocateProducerIds(broker, 10)) for broker in (1, 2, 1)]
    assert [block["first"] for block in blocks] == [0, 10, 20]
    assert cluster.ok(BumpProducerEpoch(5, 0)) == {"producer_id": 5, "epoch": 1}
    assert cluster.ok(BumpProducerEpoch(5, 0)) == {"producer_id": 5, "epoch": 2}
    assert cluster.ok(BumpProducerEpoch(5, 32_767)) == {"producer_id": 30, "epoch": 0}
    cluster.refused(BumpProducerEpoch(31, 0), InvalidRequest)


def test_remembered_epochs_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.metadata.controller.cluster.MAX_REMEMBERED_EPOCHS", 3)
    cluster = Cluster()
    cluster.ok(AllocateProducerIds(1, 10))
    for producer in range(3):
        cluster.ok(BumpProducerEpoch(producer, 0))
    assert cluster.ok(BumpProducerEpoch(7, 0)) == {"producer_id": 10, "epoch": 0}, "a new id is as good"
    assert len(cluster.machine.image.producers.epochs) == 3


def test_the_feature_level_waits_for_the_last_broker() -> None:
    cluster = Cluster()
    cluster.refused(SetFeatureLevel(2), InvalidRequest)
    for broker in (1, 2):
        cluster.register(broker, 2, level=2)
    cluster.refused(SetFeatureLevel(2), InvalidRequest)
    cluster.register(3, 2, level=2)
    cluster.ok(SetFeatureLevel(2))
    cluster.refused(SetFeatureLevel(1), InvalidRequest)
    cluster.refused(RegisterBroker(1, 9, bytes(16), {}, level=1), InvalidRequest)
    assert cluster.machine.image.feature_level == 2


# -- any history -------------------------------------------------------------------------------------------

BROKER = st.integers(1, 4)
INCARNATION = st.integers(1, 4)
EPOCH = st.integers(0, 8)
TOPIC = st.integers(3, 6)
NUMBER = st.integers(0, 2)
LED = st.builds(PartitionAtEpoch, TOPIC, NUMBER, EPOCH)
NAMES = st.lists(st.tuples(TOPIC, NUMBER), max_size=3)
HISTORY = st.lists(
    st.one_of(
        st.builds(
            RegisterBroker, BROKER, INCARNATION, st.just(bytes(8)), st.just({}), st.none(),
            st.lists(st.tuples(INCARNATION, st.just(bytes(8))), max_size=3), NAMES, NAMES,
        ),
        st.builds(FenceBroker, BROKER, INCARNATION),
        st.builds(UnfenceBroker, BROKER, INCARNATION),
        st.builds(
            AlterIsr, BROKER,
            st.lists(
                st.builds(
                    IsrProposal, TOPIC, NUMBER, EPOCH, EPOCH, st.lists(BROKER, max_size=4),
                    st.dictionaries(BROKER.map(str), INCARNATION, max_size=4),
                ),
                max_size=3,
            ),
        ),
        st.builds(Resign, BROKER, st.lists(LED, max_size=3)),
        st.builds(DropReplica, BROKER, INCARNATION, st.lists(LED, max_size=3)),
        st.builds(ElectPreferred, st.lists(LED, max_size=3)),
        st.builds(UncleanRecover, TOPIC, NUMBER, EPOCH, EPOCH, BROKER, INCARNATION, st.just(""), st.just("")),
        st.builds(
            AlterTopicConfigs, TOPIC, st.dictionaries(st.just("min.insync.replicas"), st.sampled_from("123"))
        ),
        st.builds(CreateTopic, st.sampled_from("ab"), st.integers(1, 3), st.integers(1, 3)),
    ),
    max_size=40,
)  # fmt: skip


def check(image: MetadataImage, epochs: dict[PartitionId, tuple[int, int, int | None]]) -> None:
    """I1 and I11, over everything seen so far."""
    for topic in image.topics_by_id.values():
        for p in topic.partitions:
            assert p.leader is None or (p.leader in p.isr and p.leader not in image.fenced)
            assert not set(p.isr) & set(p.elr)
            assert len(p.isr) < image.min_insync(p) or not p.elr
            leader_epoch, partition_epoch, leader = epochs.get(p.id, (0, 0, None))
            assert p.leader_epoch >= leader_epoch
            assert p.partition_epoch >= partition_epoch
            if leader is not None and p.leader is not None and p.leader_epoch == leader_epoch:
                assert p.leader == leader, "I1: one leader per epoch for ever"
            keep = leader if p.leader is None and p.leader_epoch == leader_epoch else p.leader
            epochs[p.id] = (p.leader_epoch, p.partition_epoch, keep)


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(HISTORY)
def test_any_history_keeps_the_invariants_and_the_snapshot_is_the_state(history: list[Command]) -> None:
    cluster = Cluster()
    epochs: dict[PartitionId, tuple[int, int, int | None]] = {}
    check(cluster.machine.image, epochs)
    for command in history:
        outcome = cluster.run(command)
        assert outcome.reply.code != FlyqError.code, outcome.reply
        check(cluster.machine.image, epochs)
    assert decode_image(encode_image(cluster.machine.image)) == cluster.machine.image
