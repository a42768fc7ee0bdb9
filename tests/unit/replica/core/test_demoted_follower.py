"""A demoted follower is in the ISR of a partition that needs it, also if min.insync.replicas is 1 (L18)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flyq.metadata.image.image import Reassignment
from flyq.metadata.image.records import DemotionChanged
from flyq.metadata.image.replay import replay
from flyq.replica.core.isr import PROPOSAL_DELAY_SECONDS, without_demoted
from tests.support.replica.replicas import Bench


def one_write_behind(isr, *, demoted=True, min_insync=1, stopping=(), cancelled=()):
    """Follower 3 has stored the first of two committed records, and the leader then appends `third`."""
    bench = Bench(1, "os", min_insync=min_insync)
    bench.shared.stopping, bench.shared.demotion_cancelled = frozenset(stopping), frozenset(cancelled)
    bench.shared.image = replay(bench.shared.image, 99, DemotionChanged(3, demoted, ""))
    bench.apply_state(isr=isr, partition_epoch=9)
    for end, name in enumerate(("first", "second", "third"), 1):
        if name == "third":
            bench.advance(0.6)
            bench.ack(3, 1)
            bench.outcomes()
        bench.produce(name)
        bench.run()
        if 2 in isr:
            bench.ack(2, end)
    return bench


def test_a_leader_that_is_alone_waits_for_it_and_adds_it_once_it_has_every_committed_record():
    bench = one_write_behind((1,))
    assert not bench.outcomes() and not bench.out.isr_proposals
    bench.ack(3, 2)
    assert [proposal.isr for proposal in bench.out.isr_proposals] == [[1, 3]]
    bench.ack(3, 3)
    assert bench.outcomes() == {"third": (2, 3)}


def test_writes_continue_if_it_does_not_catch_up():
    bench = one_write_behind((1,))
    bench.advance(PROPOSAL_DELAY_SECONDS)
    assert bench.outcomes() == {"third": (2, 3)} and not bench.out.isr_proposals


@pytest.mark.parametrize(("isr", "demoted"), [((1, 2), True), ((1,), False)])
def test_no_other_leader_waits(isr, demoted):
    assert one_write_behind(isr, demoted=demoted).outcomes() == {"third": (2, 3)}


@pytest.mark.parametrize("reason", [{"stopping": [1]}, {"stopping": [2]}, {"demoted": False, "cancelled": [3]}])
def test_it_rejoins_under_constant_writes_before_a_stop_or_after_a_cancellation(reason):
    bench = one_write_behind((1, 2), min_insync=2, **reason)
    assert not bench.outcomes()
    bench.ack(3, 3)
    assert [proposal.isr for proposal in bench.out.isr_proposals] == [[1, 2, 3]]


def test_its_own_stop_does_not_readmit_it():
    bench = one_write_behind((1, 2), min_insync=2, stopping=[3], cancelled=[3])
    assert bench.outcomes() == {"third": (2, 3)}
    bench.ack(3, 3)
    assert not bench.out.isr_proposals


def test_a_new_replica_does_not_replace_it_while_the_move_can_be_cancelled():
    bench = one_write_behind((1, 3))
    moving = replace(bench.state, replicas=(1, 3, 2, 4), reassignment=Reassignment((1, 3), (2, 4), 0, 0))
    assert without_demoted({1, 2, 3}, moving, bench.shared.image, 2, ()) == {1, 2, 3}
