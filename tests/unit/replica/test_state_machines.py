"""Rules and edge cases of leases, links, throttles, sessions, registration, preferred leaders and quorums."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.metadata.commands.commands import CreateTopic, FenceBroker, RegisterBroker, UnfenceBroker, encode_command
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import MetadataMachine
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_PAYLOAD
from flyq.model.token_bucket import Throttle
from flyq.replica.core.isr import IsrProposer, may_join, must_leave, new_high_watermark, quorum
from flyq.replica.core.lease import BrokerHeartbeat, Lease
from flyq.replica.core.links import FRAME_BYTES, UNREACHABLE_SECONDS, Link
from flyq.replica.core.messages import NONE, PartitionAck, PartitionPush, PeerFrame
from flyq.replica.core.progress import Progress
from flyq.replica.liveness.preferred import PreferredLeaderElection
from flyq.replica.liveness.registration import Registration, Stage
from flyq.replica.liveness.sessions import SESSION_SECONDS, Sessions


def metadata(brokers: int = 3) -> MetadataMachine:
    machine = MetadataMachine("c")
    for broker in range(1, brokers + 1):
        apply(machine, broker, RegisterBroker(broker, 1, bytes(8), {}, tried=[(1, bytes(8))]))
    return machine


def apply(machine: MetadataMachine, index: int, command: object) -> MetadataImage:
    machine.apply(index, encode_command(command))  # type: ignore[arg-type]
    return machine.image


# -- L9 -------------------------------------------------------------------------------------------------------


def test_the_lease_counts_from_when_the_heartbeat_was_sent() -> None:
    lease = Lease(4)
    assert not lease.held(0.0)
    heartbeat = lease.next_heartbeat(10.0, 7)
    assert heartbeat == BrokerHeartbeat(1, 4, 7)
    assert lease.next_heartbeat(10.2, 7) is None
    lease.acknowledged(1)
    assert lease.held(10.99) and not lease.held(11.0)


def test_an_old_response_does_not_shorten_the_lease() -> None:
    lease = Lease(1)
    lease.next_heartbeat(1.0, 0)
    lease.next_heartbeat(1.5, 0)
    lease.acknowledged(2)
    lease.acknowledged(1)
    lease.acknowledged(99)
    assert lease.held(2.4)


# -- L8 -------------------------------------------------------------------------------------------------------


def test_a_peer_is_reached_when_it_echoes() -> None:
    local_link, remote_link = Link(1, 1, 0.0), Link(2, 1, 0.0)
    [frame] = local_link.frames([], [], 5.0)
    assert remote_link.record_frame(frame)
    [response] = remote_link.frames([], [], 5.1)
    assert not local_link.is_reachable(5.2 + UNREACHABLE_SECONDS)
    assert local_link.record_frame(response)
    assert local_link.reached_at == 5.0 and local_link.is_reachable(5.0 + UNREACHABLE_SECONDS - 0.1)


@pytest.mark.parametrize(("behind", "late"), [(400, 0.1), (2_000, 2.0), (20_000, 1.4)])
def test_a_peer_that_is_many_frames_behind_is_reached_all_the_same(behind: int, late: float) -> None:
    link = Link(1, 1, 0.0)
    for number in range(1, 4 * behind):
        now = number * late / behind
        link.frames([], [], now)
        if number > behind:
            assert link.record_frame(PeerFrame(2, 1, number, number - behind))
            assert link.is_reachable(now)
    assert link.has_seen(now - UNREACHABLE_SECONDS)


def test_frames_sent_together_are_confirmed_separately() -> None:
    link = Link(1, 1, 0.0)
    first, second = link.frames([PartitionPush(*[0] * 11, data=bytes(FRAME_BYTES))] * 2, [], 1.0)
    assert link.record_frame(PeerFrame(3, 1, 1, first.seq))
    assert not link.has_seen(1.0) and link.reached_at == 0.0
    assert link.record_frame(PeerFrame(3, 1, 2, second.seq))
    assert link.has_seen(1.0) and link.reached_at == 1.0


def test_an_older_echo_does_not_shorten_the_reachability_deadline() -> None:
    """L8: it gets the full timeout to be reached, whatever was in flight before."""
    link = Link(1, 1, 0.0)
    [frame] = link.frames([], [], 1.0)
    link.restart_timeout(4.0)
    assert link.record_frame(PeerFrame(3, 1, 1, frame.seq))
    assert link.is_reachable(4.0 + UNREACHABLE_SECONDS - 0.1)


def test_frames_of_an_older_incarnation_are_dropped() -> None:
    link = Link(1, 1, 0.0)
    assert link.record_frame(PeerFrame(2, 3, 1, 0))
    assert not link.record_frame(PeerFrame(2, 2, 9, 0))
    assert link.record_frame(PeerFrame(2, 3, 2, 0))


def test_an_echo_of_a_previous_incarnation_is_ignored() -> None:
    link = Link(1, 2, 0.0)
    [frame] = link.frames([], [], 1.0)
    assert link.record_frame(PeerFrame(3, 1, 9, 50_000)) and not link.has_seen(1.0)
    assert link.record_frame(PeerFrame(3, 1, 10, frame.seq)) and link.has_seen(1.0)


def test_many_entries_take_several_frames() -> None:
    acks = [PartitionAck(1, 0, 1, 0, 0)] * 501
    frames = Link(1, 1, 0.0).frames([], acks, 1.0)
    assert [len(frame.acks) for frame in frames] == [250, 250, 1]
    assert [frame.seq for frame in frames] == [1, 2, 3]


def test_the_work_per_frame_is_bounded() -> None:
    pushes = [PartitionPush(*[0] * 11, data=bytes(FRAME_BYTES // 2))] * 6
    assert [len(frame.pushes) for frame in Link(1, 1, 0.0).frames(pushes, [], 1.0)] == [2, 2, 2]


def test_snapshots_of_producers_count_as_bytes_of_a_frame() -> None:
    """F6: a push that begins at the log's start carries one beside its batches."""
    large = bytes(MAX_PAYLOAD // 2)
    push = PartitionPush(1, 0, 1, 0, -1, -1, 0, 0, 0, 0, 0, b"x", large)
    frames = Link(1, 1, 0.0).frames([push, push, push], [], 1.0)
    assert [len(frame.pushes) for frame in frames] == [1, 1, 1]


# -- throttle -------------------------------------------------------------------------------------------------


def test_the_throttle_lets_the_burst_through_and_then_the_rate() -> None:
    throttle = Throttle(100, burst=50)
    assert throttle.wait_until(0.0) == 0.0
    throttle.take(150)
    assert throttle.wait_until(0.0) == 1.0
    assert throttle.wait_until(0.5) == 1.0
    assert throttle.wait_until(1.1) == 1.1


# -- B5 -------------------------------------------------------------------------------------------------------


def check_sessions(sessions: Sessions, image: MetadataImage, begin: float, end: float) -> list[object]:
    commands: list[object] = []
    now = begin
    while now < end:
        commands += sessions.tick(image, now)
        now += 0.1
    return commands


def test_silence_for_a_session_fences() -> None:
    image, sessions = metadata().image, Sessions(1, 0.0)
    sessions.record_heartbeat(2, BrokerHeartbeat(1, 1, 3), 1.0)
    assert check_sessions(sessions, image, 0.1, 1.5) == []
    found = check_sessions(sessions, image, 1.5, 1.9)
    assert found == [FenceBroker(3, 1)]
    assert FenceBroker(2, 1) in check_sessions(sessions, image, 1.9, 1.0 + SESSION_SECONDS + 0.3)


def test_a_stalled_controller_extends_every_session() -> None:
    image, sessions = metadata().image, Sessions(1, 0.0)
    sessions.record_heartbeat(2, BrokerHeartbeat(1, 1, 3), 0.1)
    sessions.record_heartbeat(3, BrokerHeartbeat(1, 1, 3), 0.1)
    assert sessions.tick(image, 0.1) == []
    assert sessions.tick(image, 60.0) == []
    assert check_sessions(sessions, image, 60.1, 61.2) == []
    assert check_sessions(sessions, image, 61.2, 61.8) == [FenceBroker(2, 1), FenceBroker(3, 1)]


def test_a_refused_connection_fences_quickly() -> None:
    image, sessions = metadata().image, Sessions(1, 0.0)
    sessions.refused(2, 0.1)
    assert check_sessions(sessions, image, 0.1, 0.35) == []
    assert check_sessions(sessions, image, 0.4, 0.6) == [FenceBroker(2, 1)]


def test_a_broker_is_unfenced_once_it_knows_that_it_was_fenced() -> None:
    machine = metadata()
    image = apply(machine, 4, FenceBroker(2, 1))
    sessions = Sessions(1, 0.0)
    sessions.record_heartbeat(2, BrokerHeartbeat(1, 1, 3), 0.1)
    sessions.record_heartbeat(3, BrokerHeartbeat(1, 1, 3), 0.1)
    assert sessions.tick(image, 0.1) == []
    sessions.record_heartbeat(2, BrokerHeartbeat(2, 1, 4), 0.2)
    assert sessions.tick(image, 0.2) == [UnfenceBroker(2, 1)]
    assert sessions.tick(image, 0.3) == []  # not again at once
    assert sessions.tick(image, 0.71) == [UnfenceBroker(2, 1)]


def test_a_new_registration_is_not_fenced_for_its_previous_incarnation() -> None:
    machine = metadata()
    sessions = Sessions(1, 0.0)
    image = machine.image
    for now in (0.1, 1.0, 5.0):
        sessions.record_heartbeat(3, BrokerHeartbeat(1, 1, 3), now)
    assert FenceBroker(2, 1) in check_sessions(sessions, image, 0.1, 5.0)
    nonce, first = b"second__", image.brokers[2]
    image = apply(machine, 4, RegisterBroker(2, 2, nonce, {}, tried=[(1, first.nonce), (2, nonce)]))
    assert not image.brokers[2].fenced
    found = check_sessions(sessions, image, 5.0, 5.0 + SESSION_SECONDS - 0.2)
    assert FenceBroker(2, 2) not in found
    assert FenceBroker(2, 2) in check_sessions(sessions, image, 5.0 + SESSION_SECONDS - 0.2, 7.5)


def test_an_added_broker_gets_a_whole_session_for_its_first_heartbeat() -> None:
    sessions = Sessions(1, 0.0)
    check_sessions(sessions, metadata(1).image, 0.1, 5.0)
    image, nearly_expired = metadata(2).image, 5.0 + SESSION_SECONDS - 0.2
    assert check_sessions(sessions, image, 5.0, nearly_expired) == []
    assert FenceBroker(2, 1) in check_sessions(sessions, image, nearly_expired, 7.5)


# -- B1 -------------------------------------------------------------------------------------------------------


def test_registration_proposes_raises_and_is_done() -> None:
    machine = metadata(1)
    registration = Registration(1, {}, lossy=[PartitionId(5, 0)], damaged=[PartitionId(6, 1)], level=13)
    registration.set_incarnation(1, b"a" * 8, [(1, b"a" * 8)])
    assert (
        registration.stage(machine.image, 0.0) is Stage.INCREASE_INCARNATION
        and registration.registered_incarnation == 1
    )
    registration.set_incarnation(2, b"b" * 8, [(1, b"a" * 8), (2, b"b" * 8)])
    assert registration.stage(machine.image, 0.0) is Stage.PROPOSE
    assert registration.stage(machine.image, 0.5) is Stage.WAIT
    assert registration.stage(machine.image, 1.5) is Stage.PROPOSE
    command = registration.command()
    assert (command.lossy, command.damaged) == ([(5, 0)], [(6, 1)])
    image = apply(machine, 2, command)
    assert registration.stage(image, 1.6) is Stage.DONE


# -- M8 -------------------------------------------------------------------------------------------------------


def test_leadership_goes_back_when_things_have_settled() -> None:
    machine = metadata()
    apply(machine, 4, CreateTopic("t", 1, 3, {}))
    apply(machine, 5, FenceBroker(1, 1))
    image = apply(machine, 6, UnfenceBroker(1, 1))
    preferred = PreferredLeaderElection(settled_seconds=5.0)
    assert preferred.tick(image, 0.0) is None  # not in the ISR
    partition = image.topics_by_id[4].partitions[0]
    back = msgspec.structs.replace(partition, isr=(1, 2, 3))
    topic = msgspec.structs.replace(image.topics_by_id[4], partitions=(back,))
    image = image.with_topic(7, topic)
    assert preferred.tick(image, 5.0) is None
    command = preferred.tick(image, 10.0)
    assert command is not None and command.partitions[0].leader_epoch == back.leader_epoch


# -- L5, L7 -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.integers(0, 20),
    st.dictionaries(st.integers(1, 5), st.integers(-1, 20)),
    st.sets(st.integers(1, 5), min_size=1),
    st.sets(st.integers(1, 5)),
    st.integers(1, 3),
)
def test_the_high_watermark_matches_a_naive_model(
    own: int, match: dict[int, int], isr: set[int], proposed: set[int], m: int
) -> None:
    me = min(isr)
    members = quorum(isr, proposed)
    found = new_high_watermark(own, me, isr, members, m, lambda broker: match.get(broker, NONE))
    all_offsets = [own if broker == me else match.get(broker, NONE) for broker in isr | proposed]
    expected = NONE if len(isr) < m or NONE in all_offsets else min(all_offsets)
    assert found == expected


def test_joining_the_isr_needs_high_watermark_leso_and_log_start() -> None:
    progress = Progress(1, 10, 0.0)
    progress.acknowledged(8, 8, 3, 5)

    def joins(position: int = 8, *, fenced: bool = False, hw: int = 8, first: int = 8, start: int = 3) -> bool:
        return may_join(progress, position, fenced=fenced, high_watermark=hw, epoch_start=first, log_start=start)

    assert joins()
    assert not joins(NONE)
    assert not joins(fenced=True)
    assert not joins(hw=9)
    assert not joins(first=9)
    assert not joins(start=4)


def test_leaving_the_isr_needs_five_seconds_of_lag() -> None:
    progress = Progress(1, 10, 0.0)
    progress.acknowledged(9, 9, 0, 0)
    progress.note_caught_up(10, 1.0)
    assert not must_leave(progress, 10, 5.0)
    assert must_leave(progress, 10, 5.1)
    progress.acknowledged(10, 10, 0, 0)  # has now what the leader had at the beginning
    progress.note_caught_up(20, 5.2)
    assert progress.caught_up_at == 0.0
    progress.acknowledged(20, 20, 0, 0)
    progress.note_caught_up(30, 9.0)
    assert progress.caught_up_at == 5.2 and not must_leave(progress, 30, 10.2)


def test_only_a_higher_partition_epoch_resolves_a_proposal() -> None:
    machine = metadata()
    image = apply(machine, 4, CreateTopic("t", 1, 3, {}))
    state = image.topics_by_id[4].partitions[0]
    in_sync = IsrProposer()
    in_sync.propose(state, {1, 2}, {1: 1, 2: 1, 3: 1})
    assert in_sync.due(0.0) is in_sync.due(1.0) is not None
    assert in_sync.due(1.5) is None
    assert not in_sync.resolved_by(state) and in_sync.proposed == (1, 2)
    assert in_sync.resolved_by(msgspec.structs.replace(state, partition_epoch=state.partition_epoch + 1))
    assert in_sync.proposed == ()
