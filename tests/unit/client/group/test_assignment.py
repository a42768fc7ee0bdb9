"""What is in hand, done, and due to be committed."""

from __future__ import annotations

from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.group.assignment import AssignedPartition, AssignmentState, CommitTracker
from flyq.client.records import OffsetAndMetadata
from flyq.model.ids import TopicPartition

T0 = TopicPartition("t", 0)


def placed(committed: int | None = None, position: int = -1) -> tuple[AssignmentState, AssignedPartition]:
    holdings, holding = AssignmentState(), AssignedPartition((7, 0), 1)
    holdings.add(holding)
    holding.begin_at(None if committed is None else OffsetAndMetadata(committed), 0)
    state = PartitionState(T0, 7)
    state.move(committed if committed is not None else position)
    holdings.place(holding, T0, state)
    return holdings, holding


def hand_out(holdings: AssignmentState, holding: AssignedPartition, first: int, behind: int) -> None:
    holding.hand_out(first, behind, 3)
    holdings.in_hand[holding] = None


def test_done_with_the_next_call() -> None:
    holdings, holding = placed(10)
    assert holdings.due() == {}
    hand_out(holdings, holding, 10, 12)
    assert holdings.due() == {}
    assert not holding.is_settled
    assert holdings.finish()
    assert not holdings.finish()
    assert holdings.due() == {holding: OffsetAndMetadata(12, "", 3)}
    assert holding.is_settled
    holding.committed = holding.done
    assert holdings.due() == {}


def test_where_it_began_is_due_where_nothing_was_committed() -> None:
    holdings, holding = placed(None, 40)
    assert holdings.due() == {holding: OffsetAndMetadata(40)}
    holdings, holding = placed(None, 40)
    assert holding.state is not None
    holding.state.position = 47
    assert holdings.due() == {holding: OffsetAndMetadata(40)}, "a call has taken records and not handed them out"
    holdings, holding = placed(None)
    assert holdings.due() == {}, "the position is still looked up"
    hand_out(holdings, holding, 40, 45)
    assert holdings.due() == {holding: OffsetAndMetadata(40)}, "handed out before anybody looked"


def test_a_seek_overrides_what_is_in_hand() -> None:
    holdings, holding = placed(10)
    hand_out(holdings, holding, 10, 12)
    holding.moved(5)
    holdings.finish()
    assert holdings.due() == {holding: OffsetAndMetadata(5)}


def test_the_handlers_of_run_are_tracked() -> None:
    holdings, holding = placed(10)
    holding.tracker = CommitTracker()
    for offset in (10, 11, 12):
        holding.tracker.added(offset)
    holding.at_work, holding.top = 1, 11
    holding.tracker.finished(11, 4)
    assert holdings.due() == {}
    holding.at_work = 0
    assert not holding.is_settled, "10 comes before 11, which is done"
    holding.tracker.finished(10, 4)
    assert holding.is_settled
    assert holdings.due() == {holding: OffsetAndMetadata(12, "", 4)}


def test_lost_with_something_in_hand() -> None:
    holdings, holding = placed(10)
    hand_out(holdings, holding, 10, 12)
    assert holdings.matching({(7, 0): 2}) == []
    assert holdings.matching({(7, 0): 1, (7, 1): 1}) == [holding]
    holdings.remove([holding], lost=True)
    assert holding.gone
    assert list(holdings.lost_in_hand) == [T0]
    assert holdings.due() == {}
    assert not holdings.in_hand
    again = AssignedPartition((7, 0), 2)
    holdings.add(again)
    holdings.remove([holding], lost=True)
    assert holdings.by_key == {(7, 0): again}, "a newer adoption stays"
