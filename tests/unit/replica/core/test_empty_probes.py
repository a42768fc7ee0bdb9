"""A probe at the log start offset has records, because the follower may restart its log there (F6, L17)."""

from __future__ import annotations

import pytest

from flyq.replica.core.catch_up import PAUSE_INTERVAL_MS
from flyq.replica.core.links import Link
from flyq.replica.core.messages import GAP
from flyq.replica.core.outputs import Now
from tests.support.replica.replicas import Bench


@pytest.fixture
def leader():
    """Producer 7 wrote offsets 0 to 2, which are committed. Offset 3 is not, and follower 3 has nothing."""
    bench = Bench(1, "os")
    bench.apply_state(isr=(1, 2), partition_epoch=9)
    for sequence in range(3):
        bench.produce("old", producer=(7, 0, sequence))
    bench.produce("new")
    bench.run()
    bench.ack(2, 3)
    bench.pushes(3)
    return bench


def producers_after_reset(leader):
    leader.run()
    follower = Bench(3, "os")
    follower.apply_state(isr=(1, 2), partition_epoch=9)
    for push in leader.pushes(3):
        follower.replica.pushed(1, push, follower.now)
        follower.run()
    assert follower.log.log_start_offset == 3
    return [row[0] for row in follower.log.producer_rows(3)]


def test_a_follower_gets_the_producer_state_although_catching_up_pauses(leader):
    leader.replica.leader.move_start(3, leader.now)
    leader.run()
    window = leader.shared.links.setdefault(3, Link(1, 1, 0.0)).catch_up
    earlier = Now(leader.now.seconds - 0.1, leader.now.wall_ms - PAUSE_INTERVAL_MS)
    window.pushed(1, earlier)
    window.framed(1, 1, earlier.seconds)
    window.confirmed(1, leader.now.seconds)
    leader.ack(3, -1, -1, code=GAP, hint=0)
    assert window.waiting
    window.waiting.clear()
    leader.advance(0.3)
    assert producers_after_reset(leader) == [7]


def test_a_follower_gets_the_producer_state_if_the_log_start_passes_a_planned_probe(leader, monkeypatch):
    leader.replica.leader.move_start(3, leader.now)
    with monkeypatch.context() as patch:  # the step ends in the same iteration of the event loop
        patch.setattr(leader, "settle", lambda: None)
        leader.ack(3, -1, -1, code=GAP, hint=1, rejected_offset=3)
    assert producers_after_reset(leader) == [7]
