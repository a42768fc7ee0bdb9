"""Single conditions under which a follower acknowledges entries and a leader commits them."""

import pytest

from flyq.raft.machine_types import AppendGroup
from flyq.raft.messages import Append, AppendReply
from tests.support.raft.bench import Bench, follower


def leader():
    """Node 1 has the leader's whole log, which is committed."""
    bench = Bench()
    bench.lead()
    bench.write()
    bench.accept(1, bench.machine.log.last_index)
    return bench


def test_a_leader_counts_itself_only_for_the_entries_that_it_has_flushed():
    bench = leader()
    start = bench.commit
    bench.propose(1)
    (flush,) = [step for step in bench.steps if isinstance(step, AppendGroup)]
    bench.propose(2)
    bench.accept(1, start + 2)
    assert bench.commit == start
    bench.write(bench.steps.index(flush) + 1)
    assert bench.commit == start + 1


def test_an_acknowledgement_beyond_the_log_does_not_cover_later_entries():
    bench = leader()
    start = bench.commit
    bench.accept(1, start + 5)
    bench.propose(1)
    bench.write()
    assert bench.commit == start


def test_entries_that_a_follower_has_acknowledged_are_not_sent_to_it():
    bench = leader()
    library, last = bench.machine._library, bench.machine.log.last_index
    library.next[2] = 1
    library.acknowledge(2, AppendReply(bench.machine.term, True, last, last, last, 0, bench.now, False))
    assert library.next[2] == last + 1


def test_an_append_of_an_earlier_term_learns_nothing_but_the_term():
    bench = follower(1, 1, term=2)
    bench.append(2, 1, (2, 1), 1, commit=3)
    reply = bench.last_reply()
    assert (reply.term, reply.ok, reply.matched, reply.hint) == (2, False, 0, 0)
    assert (bench.terms, bench.commit) == ([1, 1], 0)


def test_a_delayed_append_lowers_neither_the_confirmed_time_nor_the_leaders_commit_index():
    bench = follower(1, 1)
    bench.append(1, 1, (2, 1), commit=2)
    bench.receive(1, Append(1, 2, 1, 1, 2, bench.now - 5, ()))
    assert (bench.last_reply().sent_at, bench.machine._follower.leader_commit) == (bench.now, 2)


def test_truncated_entries_are_no_longer_acknowledged():
    bench = follower(1, 1, 1, 1, term=2)
    bench.append(1, 2, (1, 1), 2)
    assert (bench.terms, bench.last_reply().received) == ([1, 2], 2)


@pytest.mark.parametrize(("prev_index", "commit", "hint"), [(9, 0, 5), (5, 0, 2), (5, 3, 3)])
def test_a_rejection_skips_the_uncommitted_entries_of_the_conflicting_term(prev_index, commit, hint):
    bench = follower(1, 1, 2, 2, 2, term=3)
    bench.append(1, 3, (commit, 2 if commit else 0), commit=commit)
    bench.append(1, 3, (prev_index, 3))
    reply = bench.last_reply()
    assert (reply.ok, reply.hint) == (False, hint)
