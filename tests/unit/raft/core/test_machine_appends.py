"""Appends and their responses in the Raft machine, including well-known Raft bugs (RF1, RF6, RF7)."""

from __future__ import annotations

import pytest

from flyq.raft.machine_types import (
    AppendGroup,
    LoadedState,
    PeerDown,
    PeerUp,
    RaftBroken,
    Truncate,
)
from flyq.raft.messages import (
    Append,
    AppendReply,
)
from tests.support.raft.bench import Bench, follower, log, process_id

# -- appends (RF7) ----------------------------------------------------------------------------------------------


def test_an_append_after_an_old_entry_does_not_truncate_an_acknowledged_tail() -> None:
    bench = follower(*[1] * 12)
    bench.append(1, 1, (8, 1), commit=10)
    assert bench.terms == [1] * 12
    assert bench.steps == [] or not any(isinstance(step, Truncate) for step in bench.steps)
    assert bench.last_reply().matched == 12


def test_entries_that_are_there_already_are_skipped() -> None:
    bench = follower(1, 1, 1)
    bench.append(1, 1, (1, 1), 1, 1, 1)
    assert bench.terms == [1] * 4
    assert [e.index for step in bench.write() if isinstance(step, AppendGroup) for e in step.entries] == [4]


def test_a_real_conflict_is_truncated_in_a_separate_step() -> None:
    """RF3b, RF7."""
    bench = follower(1, 1, 1, term=1)
    bench.append(2, 2, (1, 1), 2, commit=1)
    assert bench.terms == [1, 2]
    kinds = [type(step) for step in bench.steps]
    assert kinds.index(Truncate) < kinds.index(AppendGroup)
    assert bench.machine.durable == 1


def test_a_conflict_at_or_below_the_commit_index_ends_the_process() -> None:
    bench = follower(1, 1, 1)
    bench.append(1, 1, (3, 1), commit=3)
    with pytest.raises(RaftBroken, match="conflicts with committed entry 3"):
        bench.append(2, 2, (2, 1), 2)


def test_a_mismatch_below_the_commit_index_ends_the_process() -> None:
    bench = follower(1, 1, 1)
    bench.append(1, 1, (3, 1), commit=3)
    with pytest.raises(RaftBroken, match="conflicts with committed entry 2"):
        bench.append(2, 3, (2, 2))


def test_two_leaders_in_one_term_end_the_process() -> None:
    bench = follower(1)
    with pytest.raises(RaftBroken, match="nodes 1 and 2 both lead term 1"):
        bench.append(2, 1, (1, 1))


def test_success_acknowledges_the_matched_index_only() -> None:
    """A tail that the message says nothing about is not acknowledged."""
    bench = Bench(boot=LoadedState(term=1, entries=log(1, 1, 1, 1)))
    bench.append(1, 1, (2, 1), commit=4)
    assert bench.last_reply().matched == 2
    assert bench.commit == 2


def test_entries_are_reported_as_matched_only_once_durable() -> None:
    """RF1b."""
    bench = follower(1)
    bench.append(1, 1, (1, 1), 1, 1)
    reply = bench.last_reply()
    assert (reply.matched, reply.received) == (1, 3)
    bench.write()
    assert bench.last_reply().matched == 3


def test_a_completion_from_before_a_truncation_does_not_raise_durable() -> None:
    """RF1: the group that was cut was still being written."""
    bench = follower(1)
    bench.append(1, 1, (1, 1), 1, 1, 1)
    bench.append(2, 2, (1, 1), 2)
    first = bench.steps[0]
    assert isinstance(first, AppendGroup) and len(first.entries) == 3
    bench.write(1)
    assert bench.machine.durable == 1
    bench.write()
    assert (bench.machine.durable, bench.last_reply().matched) == (2, 2)


def test_a_follower_whose_disk_does_not_follow_takes_no_more() -> None:
    bench = follower(1, max_undurable_bytes=100)
    for index in range(1, 8):
        bench.append(1, 1, (index, 1), 1)
    assert bench.machine.log.last_index < 6
    bench.write()
    assert bench.last_reply().matched == bench.machine.log.last_index


def test_while_a_term_is_being_written_only_the_newest_response_waits() -> None:
    """RF4: on a full disk this may take hours, while the leader retries ten times a second."""
    bench = follower(1)
    for _ in range(100):
        bench.sleep(100)
        bench.append(2, 2, (1, 1))
    assert bench.sent == []
    bench.write(1)
    assert [reply.sent_at for reply in bench.take(AppendReply)] == [bench.now]


# -- the leader's side (RF1, RF6, RF7) ------------------------------------------------------------------------------


def test_the_leaders_own_entry_counts_when_it_is_durable() -> None:
    bench = Bench()
    bench.lead()
    bench.accept(1, 1)
    assert bench.commit == 0
    bench.write()
    assert bench.commit == 1


def test_entries_of_an_older_term_commit_only_under_one_of_this_term() -> None:
    bench = Bench(boot=LoadedState(term=1, entries=log(1, 1)))
    bench.lead()
    bench.write()
    bench.accept(1, 2)
    assert bench.commit == 0
    bench.accept(1, 3)
    assert bench.commit == 3


def test_a_late_reply_of_an_older_term_changes_nothing() -> None:
    bench = Bench(boot=LoadedState(term=4))
    bench.lead()
    bench.write()
    bench.receive(1, AppendReply(4, True, 1, 1, 1, 0, bench.now, False))
    assert bench.commit == 0
    assert not bench.machine.is_leader(bench.now)


def test_a_reply_from_a_former_process_changes_nothing() -> None:
    bench = Bench()
    bench.lead()
    bench.write()
    bench.feed(PeerDown(1), PeerUp(1, 2, b"another life", False))
    bench.accept(1, 1)
    assert bench.commit == 0


def test_a_refusal_leads_to_one_probe_behind_the_hint() -> None:
    """RF7: prev 8 was refused, the peer's log ends at 3."""
    bench = Bench(boot=LoadedState(term=1, entries=log(*[1] * 8)), heartbeat_ms=100)
    term = bench.lead()
    bench.sent.clear()
    bench.receive(1, AppendReply(term, False, 8, 0, 0, 3, bench.now, False))
    probes = bench.take(Append, 1)
    assert [(p.prev_index, len(p.entries)) for p in probes] == [(3, 6)]
    bench.propose(1)
    assert bench.take(Append, 1) == []
    bench.accept(1, 9)
    assert [p.prev_index for p in bench.take(Append, 1)] == [9]


def test_refusals_of_earlier_appends_do_not_repeat_the_probe() -> None:
    """RF7: on a slow link, many heartbeats precede the probe, and each is refused."""
    bench = Bench(boot=LoadedState(term=1, entries=log(*[1] * 8)), heartbeat_ms=100)
    term = bench.lead()
    bench.wait(600)
    earlier = bench.take(Append, 1)
    assert len(earlier) > 5
    for append in earlier:
        bench.receive(1, AppendReply(term, False, append.prev_index, 0, 0, 3, append.sent_at, False))
    assert [(p.prev_index, len(p.entries)) for p in bench.take(Append, 1)] == [(3, 6)]
    bench.receive(1, AppendReply(term, False, 3, 0, 0, 2, bench.now, False))
    assert [(p.prev_index, len(p.entries)) for p in bench.take(Append, 1)] == [(2, 7)]


def test_disk_acknowledgements_between_earlier_refusals_do_not_repeat_entries() -> None:
    """RF7: a follower whose disk is behind drops entries, refuses the next ones, and reports each flush."""
    bench = Bench(boot=LoadedState(term=1, entries=log(*[1] * 8)), batch_entries=1)
    term = bench.lead()
    bench.sent.clear()
    bench.accept(1, 0, received=4)
    _dropped, *refused = bench.take(Append, 1)
    bench.sleep(1)
    for flushed, append in enumerate(refused):
        bench.receive(1, AppendReply(term, False, append.prev_index, flushed, 4, 4, append.sent_at, False))
        bench.accept(1, flushed + 1, received=4, sent_at=append.sent_at)
    assert [p.prev_index for p in bench.take(Append, 1)] == [4]
    bench.accept(1, 4, received=5)
    assert [p.prev_index for p in bench.take(Append, 1)] == [5, 6, 7, 8]


def test_a_stale_refusal_does_not_go_below_what_is_matched() -> None:
    bench = Bench(boot=LoadedState(term=1, entries=log(1, 1)))
    term = bench.lead()
    bench.accept(1, 3)
    bench.sent.clear()
    bench.receive(1, AppendReply(term, False, 2, 0, 0, 0, bench.now, False))
    bench.propose(1)
    assert [p.prev_index for p in bench.take(Append, 1)] == [3]


def test_messages_follow_each_other_within_the_window() -> None:
    bench = Bench(batch_bytes=500, window_bytes=1000, max_command_bytes=400)
    bench.lead()
    bench.accept(1, 1)
    bench.take(Append)
    for ticket in range(6):
        bench.propose(ticket, b"x" * 400)
    sent = bench.take(Append, 1)
    assert [p.prev_index for p in sent] == [1, 2, 3]
    bench.accept(1, 3)
    assert [p.prev_index for p in bench.take(Append, 1)] == [4, 5]


def test_a_new_process_is_probed_afresh_and_a_reconnected_one_from_its_match_index() -> None:
    bench = Bench(boot=LoadedState(term=1, entries=log(1, 1, 1)))
    bench.lead()
    bench.accept(1, 4)
    bench.feed(PeerDown(1), PeerUp(1, 1, process_id(1), False))
    assert bench.machine.status().matched[1] == 4
    bench.feed(PeerDown(1), PeerUp(1, 2, b"a new life", True))
    assert bench.machine.status().matched[1] == 0
