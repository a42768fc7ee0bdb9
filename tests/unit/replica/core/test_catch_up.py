"""Rate limits for followers that are catching up. In-sync followers are never throttled."""

from __future__ import annotations

from collections import deque
from pathlib import Path

import pytest

from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.app.config_cluster import PeerSection
from flyq.model.limits import MIB
from flyq.replica.core.catch_up import INITIAL_WINDOW_BYTES
from flyq.replica.core.engine import ReplicationEngine
from flyq.replica.core.frame_codec import pushed_batches
from flyq.replica.core.links import BACKLOG_RETRY_SECONDS, RETRY_SPACING_SECONDS, Link
from flyq.replica.core.messages import GAP, PartitionPush, PeerFrame
from flyq.replica.core.outputs import Now
from flyq.replica.core.progress import RESEND_SECONDS
from flyq.replica.core.steps import ReadAhead
from flyq.replica.steps import perform
from flyq.storage.producers.snapshot import decode_snapshot
from tests.support.replica.replicas import Bench, batch

RATE = 256 * 1024
BURST = 4 * MIB
RECORD = 64 * 1024
RECORDS = 96  # 6 MiB: more than goes at once


def lagging(rate: int) -> Bench:
    """Broker 1 leads, 2 is in sync, 3 is not and has nothing."""
    bench = Bench(1, "os", catch_up=rate)
    bench.apply_state(isr=(1, 2), partition_epoch=9)
    bench.ack(2, 0)
    for number in range(RECORDS):
        bench.produce(f"{number:0{RECORD}}")
        bench.run()
        bench.ack(2, number + 1)
    for peer in (2, 3):
        bench.pushes(peer)
    bench.ack(3, -1, -1, code=GAP, hint=0)
    return bench


def deliver_pushes(bench: Bench) -> int:
    """Deliver all current pushes to follower 3, and return their size in bytes."""
    size = 0
    while True:
        bench.run()
        pushes = [push for push in bench.pushes(3) if push.data]
        if not pushes:
            return size
        for push in pushes:
            size += len(push.data)
            *_, (_, last) = pushed_batches(push)
            bench.ack(3, last.next_offset, rewinds=push.rewinds)


def test_a_lagging_follower_is_limited_to_the_throttle_rate() -> None:
    bench = lagging(RATE)
    sent = deliver_pushes(bench)
    began = bench.now.seconds
    while sent < RECORDS * RECORD:
        bench.advance(0.25)
        sent += deliver_pushes(bench)
        seconds = bench.now.seconds - began
        assert sent <= BURST + RATE * seconds + 2 * RECORD
        assert seconds < 2 * (RECORDS * RECORD - BURST) / RATE, "it stands still"
    assert seconds >= (RECORDS * RECORD - BURST) / RATE - 1


def test_without_a_limit_everything_goes_at_once() -> None:
    assert deliver_pushes(lagging(0)) >= RECORDS * RECORD


def test_an_in_sync_follower_is_never_throttled() -> None:
    bench = lagging(RATE)
    deliver_pushes(bench)
    assert bench.shared.throttle.is_exhausted(bench.now.seconds)
    bench.produce("a")
    bench.run()
    assert [len(push.data) > 0 for push in bench.pushes(2)] == [True]
    assert not any(push.data for push in bench.pushes(3))


def test_a_nearly_in_sync_follower_is_not_throttled() -> None:
    """Acknowledgements wait for it from the proposal on (L5)."""
    bench = Bench(1, "os", catch_up=1)
    bench.apply_state(isr=(1, 2), partition_epoch=9)
    bench.ack(2, 0)
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    spend(bench, BURST - 1)
    bench.pushes(3)
    bench.ack(3, -1, -1, code=GAP, hint=0)
    assert [len(push.data) > 0 for push in bench.pushes(3)] == [True]
    bench.produce("b")
    bench.run()
    bench.ack(3, 0, rewinds=1)  # nothing new: the logs agree at 0
    assert not any(push.data for push in bench.pushes(3)) and bench.out.isr_proposals == []
    bench.ack(3, 1, rewinds=1)
    assert [proposal.isr for proposal in bench.out.isr_proposals] == [[1, 2, 3]]
    assert [len(push.data) > 0 for push in bench.pushes(3)] == [True]


def test_bytes_for_a_follower_count_before_they_are_read() -> None:
    """Else all partitions of a broker that comes back would be read at once."""
    bench = Bench(1, "os", catch_up=RATE)
    bench.apply_state(isr=(1, 2), partition_epoch=9)
    bench.ack(2, 0)
    for number in range(2):
        bench.produce(str(number))
        bench.run()
        bench.ack(2, number + 1)
    bench.replica.leader.move_start(1, bench.now)
    bench.run()
    spend(bench, BURST - 1)
    bench.pushes(3)
    bench.ack(3, -1, -1, code=GAP, hint=0)
    assert len(bench.out.steps) == 1 and bench.shared.throttle.is_exhausted(bench.now.seconds)
    bench.run()
    assert [len(push.data) > 0 for push in bench.pushes(3)] == [True]
    assert not bench.shared.throttle.is_exhausted(bench.now.seconds + 0.01), "only what was sent is counted in the end"


@pytest.mark.parametrize(("isr", "wait"), [((1, 2, 3), RESEND_SECONDS), ((1, 2), float("inf"))])
def test_a_partition_that_waits_for_a_read_is_not_due_constantly(isr: tuple[int, ...], wait: float) -> None:
    """Else thousands of them would occupy the event loop, which must hand out the reads."""
    bench = Bench(1, "os")
    bench.apply_state(isr=isr, partition_epoch=9)
    for number in range(2):
        bench.produce(str(number))
        bench.run()
        for peer in isr[1:]:
            bench.ack(peer, number + 1)
    bench.replica.leader.move_start(1, bench.now)
    bench.run()
    bench.ack(3, -1, -1, code=GAP, hint=0)
    for _ in range(3):
        bench.advance(RESEND_SECONDS)
        assert [type(step) for _, step in bench.out.steps] == [ReadAhead]
        bench.ack(2, 2, log_start=1, high_watermark=2)
        assert bench.replica.next_due() == bench.now.seconds + wait


def spend(bench: Bench, size: int) -> None:
    """Other partitions' followers were sent that much."""
    bench.shared.throttle.wait_until(bench.now.seconds)
    bench.shared.throttle.take(size)


def test_a_slow_follower_is_not_sent_the_same_data_repeatedly() -> None:
    """The follower responds in time by its own measure: its response counts, even if the request was resent."""
    bench = lagging(0)
    coming = deque(bench.pushes(3))
    have = turns = 0
    sent = sum(len(push.data) for push in coming)
    while have < RECORDS:
        for _ in range(10):  # so long for one push with records
            bench.advance(0.1)
            bench.run()
            for push in bench.pushes(3):
                coming.append(push)
                sent += len(push.data)
        while coming:
            push = coming.popleft()
            if push.prev_offset >= have:
                bench.ack(3, -1, -1, code=GAP, hint=have, rewinds=push.rewinds)
            else:
                have = max([have, *(header.next_offset for _, header in pushed_batches(push))])
                bench.ack(3, have, rewinds=push.rewinds)
            if push.data:
                break
        turns += 1
        assert turns < 1.1 * RECORDS, f"after {turns} s it has {have} records of {RECORDS}, and was sent {sent} bytes"
    assert sent < 1.1 * RECORDS * RECORD


def test_a_follower_is_probed_only_after_it_has_processed_earlier_pushes() -> None:
    """TCP loses data only with the connection: an unacknowledged request is still queued there."""
    bench = lagging(0)
    link = bench.shared.links[3] = Link(1, 1, 0.0)
    bench.ack(3, -1, -1, code=GAP, hint=0, rewinds=1)
    bench.run()
    assert bench.pushes(3)
    [frame] = link.frames([], [], bench.now.seconds)
    for _ in range(100):
        bench.advance(0.1)
    assert bench.pushes(3) == []
    assert link.record_frame(PeerFrame(3, 1, 1, frame.seq))
    bench.advance(RESEND_SECONDS + BACKLOG_RETRY_SECONDS)
    assert [(push.prev_offset, len(push.data)) for push in bench.pushes(3)] == [(0, 0)]


def test_the_records_of_a_probe_are_sent_again_only_if_the_follower_lacks_them() -> None:
    bench = lagging(0)
    bench.run()
    [probe] = bench.pushes(3)
    for _ in range(3):
        bench.advance(RESEND_SECONDS)
        assert [(push.rewinds, push.size) for push in bench.pushes(3)] == [(probe.rewinds, 0)]
    bench.ack(3, -1, -1, code=GAP, hint=0, rejected_offset=0, rewinds=probe.rewinds)
    bench.run()
    assert [push.data for push in bench.pushes(3)] == [probe.data]


@pytest.mark.parametrize("wanted", [9, 10])
def test_no_records_are_sent_until_the_follower_has_named_the_first_that_it_wants(wanted: int) -> None:
    bench = lagging(0)
    bench.run()
    bench.pushes(3)
    bench.ack(3, -1, -1, code=GAP, hint=10, rejected_offset=RECORDS - 1, rewinds=1)
    bench.run()
    assert [(push.prev_offset, push.size) for push in bench.pushes(3)] == [(9, 0)]
    bench.ack(3, -1, -1, code=GAP, hint=wanted, rejected_offset=9, rewinds=2)
    bench.run()
    assert [(push.prev_offset, push.size > 0) for push in bench.pushes(3)] == [(wanted - 1, True)]


def engine_of(bench: Bench) -> ReplicationEngine:
    bench.run()
    engine = ReplicationEngine(bench.shared, bench.now)
    engine.replicas[bench.replica.id] = bench.replica
    engine.take(bench.now)
    for link in bench.shared.links.values():
        link.peer_incarnation = 1
    return engine


def test_a_partition_waits_for_the_window_until_the_peer_confirms_a_frame() -> None:
    bench = lagging(0)
    engine = engine_of(bench)
    bench.ack(2, RECORDS, high_watermark=RECORDS)
    bench.ack(3, 1, rewinds=1)
    bench.run()
    frames = [frame for peer, frame in engine.take(bench.now).frames if peer == 3]
    assert 0 <= sum(push.size for frame in frames for push in frame.pushes) - INITIAL_WINDOW_BYTES < RECORD
    bench.advance(RESEND_SECONDS)
    assert not bench.pushes(3) and bench.replica.next_due() == float("inf")
    engine.received(PeerFrame(3, 1, 1, frames[-1].seq), bench.now)
    bench.run()
    assert any(push.data for push in bench.pushes(3))


def test_awaited_pushes_do_not_use_the_catch_up_window() -> None:
    """A follower of many partitions is in sync with those that are written all the time, and lacks much of others."""
    bench = lagging(0)
    bench.run()
    link = bench.shared.links[3] = bench.shared.links[2] = Link(1, 1, 0.0)
    bench.produce("a" * 2 * MIB)
    bench.run()
    assert sum(len(push.data) for push in bench.pushes(2)) > 2 * MIB and link.catch_up.has_room(bench.now)
    bench.pushes(3)
    bench.ack(3, 1, rewinds=1)
    assert 0 <= deliver_pushes(bench) - INITIAL_WINDOW_BYTES < RECORD and not link.catch_up.has_room(bench.now)
    bench.produce("b")
    bench.run()
    assert any(push.data for push in bench.pushes(2))


def test_the_window_lets_a_follower_gain_on_the_producers_however_late_its_echoes_are() -> None:
    bench = lagging(0)
    engine, sent = engine_of(bench), 0
    bench.ack(3, 1, rewinds=1)
    for _ in range(10):
        bench.produce("a" * RECORD)
        engine.tick(bench.now)
        bench.run()
        sent += sum(push.size for peer, frame in engine.take(bench.now).frames if peer == 3 for push in frame.pushes)
    assert 11 * RECORD < sent < 15 * RECORD


def test_a_disk_read_counts_against_the_window() -> None:
    bench = lagging(0)
    bench.replica.leader.move_start(1, bench.now)
    window = engine_of(bench).shared.links[3].catch_up
    window.pushed(INITIAL_WINDOW_BYTES - 1, bench.now)
    bench.ack(3, -1, -1, code=GAP, hint=0, rewinds=1)
    assert [type(step) for _, step in bench.out.steps] == [ReadAhead] and not window.has_room(bench.now)


@pytest.mark.parametrize(("isr", "echoes"), [((1, 3), [7]), ((1, 2, 3), [])])
def test_only_a_follower_that_is_catching_up_confirms_a_frame_before_its_flush(isr, echoes) -> None:
    bench = Bench(2)
    bench.apply_state(isr=isr, partition_epoch=9)
    bench.push(batch(0, 1))
    engine = engine_of(bench)
    push = PartitionPush(*bench.replica.id, 1, 0, 0, 1, 0, 0, 0, 0, 0, batch(1, 1))
    engine.received(PeerFrame(1, 1, 7, 0, (push,)), bench.now)
    assert [frame.echo for _, frame in engine.take(bench.now).frames] == echoes


@pytest.mark.interpreted
def test_an_unreachable_follower_is_checked_only_occasionally(monkeypatch: pytest.MonkeyPatch) -> None:
    """A broker may lead thousands of partitions, and ticks 40 times a second."""
    bench = Bench(1, "os")
    engine = ReplicationEngine(bench.shared, bench.now)
    replica = engine.add(bench.log, bench.state, 2, bench.now)
    looks: list[float] = []
    next_due = replica.next_due
    monkeypatch.setattr(replica, "next_due", lambda: looks.append(bench.now.seconds) or next_due())
    for _ in range(400):
        for partition, step in engine.take(bench.now).steps:
            engine.step_done(partition, step, perform(bench.log, bench.manager, step, 0), bench.now)
        bench.now = Now(bench.now.seconds + 0.025, bench.now.wall_ms)
        engine.tick(bench.now)
    assert 10 / RESEND_SECONDS <= len(looks) <= 3 * 10 / RESEND_SECONDS


def test_partitions_waiting_for_a_peer_retry_at_staggered_times() -> None:
    """It may never respond, and thousands may wait for it."""
    link = Link(1, 1, 0.0)
    turns = [link.next_retry_at(5.0) for _ in range(3_000)]
    assert turns[0] == 5.0 + BACKLOG_RETRY_SECONDS and turns[-1] == pytest.approx(
        turns[0] + 2_999 * RETRY_SPACING_SECONDS
    )
    assert link.next_retry_at(9.0) == 9.0 + BACKLOG_RETRY_SECONDS, "nobody waits longer than those before take"
    link.lost()
    assert link.next_retry_at(8.0) == 8.0 + BACKLOG_RETRY_SECONDS, "another connection begins anew"


def test_partitions_waiting_for_the_throttle_retry_at_staggered_times() -> None:
    link, due = Link(1, 1, 0.0), []
    for _ in range(3):
        bench = Bench(1, "os", catch_up=1024 * MIB)
        bench.shared.links[3] = link
        bench.apply_state(isr=(1, 2), partition_epoch=9)
        bench.produce("a")
        bench.run()
        spend(bench, BURST + MIB)
        bench.ack(3, -1, -1, code=GAP, hint=0)
        due.append(bench.replica.next_due() - bench.now.seconds)
    assert due == pytest.approx([BACKLOG_RETRY_SECONDS + number * RETRY_SPACING_SECONDS for number in range(3)])


@pytest.mark.interpreted
def test_data_that_a_worker_is_deleting_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """L10, F6: a follower behind the new log start restarts there, and receives the earlier producer state."""
    bench = Bench(1, "os")
    bench.apply_state(isr=(1, 2), partition_epoch=9)
    bench.ack(2, 0)
    for number in range(20):
        bench.produce(f"{number:0900}", producer=(7, 0, number))
        bench.run()
    bench.ack(2, 20)
    bench.pushes(3)
    bench.replica.leader.move_start(15, bench.now)
    [(_, move)] = bench.out.steps

    def switched(offset: int, size: int) -> None:
        """The worker has its turn between the loop's look at the start and its read."""
        perform(bench.log, bench.manager, move, 0)

    monkeypatch.setattr(bench.replica.leader.pusher.tail, "read", switched)
    bench.ack(3, 4, code=GAP, hint=4)
    assert bench.pushes(3) == []
    assert [type(step).__name__ for step in bench.run()][:2] == ["MoveStart", "ReadAhead"]
    push, *_ = bench.pushes(3)
    assert (push.prev_offset, push.log_start) == (14, 15)
    assert [row[0] for row in decode_snapshot(bytes(push.producers), "push", 15)] == [7]


async def test_the_setting_reaches_the_replicas(tmp_path: Path) -> None:
    config = BrokerConfig(
        broker=BrokerSection(data_dir=str(tmp_path / "data")),
        listen=ListenSection(port=0),
        peer=PeerSection(catch_up_bytes_per_second=RATE),
    )
    async with Broker(config) as broker:
        driver = broker.core._partitions.driver
        assert driver is not None and driver.shared.limits.catch_up_bytes_per_second == RATE
