"""PySyncObj makes the decisions, each guard around it is needed, and its unsafe code is unreachable."""

from __future__ import annotations

import inspect
import pickle
import re
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from unittest import mock

import pytest
from pysyncobj import SyncObj

from flyq.raft.core import library
from flyq.raft.core.elections import Election
from flyq.raft.core.library import Library, _Journal, _SyncObj
from flyq.raft.core.machine import Machine
from flyq.raft.journal_format import KIND_COMMAND, KIND_VOTERS, Entry
from flyq.raft.machine_types import LoadedState, PeerUp, Propose, RaftBroken, Result, Role, SnapshotData, Stalled, Tick
from flyq.raft.messages import Append, TimeoutNow, VoteReply
from flyq.raft.voter_set import encode_voters
from tests.sim.raft.mutants import EDITS, LIBRARY_EDITS, OLD_REPLIES_COUNT, RECEIVE
from tests.sim.raft.run import run_seed
from tests.sim.raft.voter_mutants import SCHEDULED
from tests.support.mutation import Edit
from tests.support.raft.bench import LONG, Bench, follower, log, process_id, vote_request, without_leader_contact
from tests.unit.raft.core import test_machine_appends as appends
from tests.unit.raft.core import test_machine_elections as elections


def test_a_sole_voter_leads_and_commits_only_what_is_durable() -> None:
    bench = Bench(1, LoadedState(term=3, vote=0, entries=log(3, 3)))
    bench.feed(Stalled(300_000), Tick())
    assert (bench.machine.role, bench.commit) == (Role.CANDIDATE, 0)
    bench.write(1)
    assert (bench.machine.has_lease(bench.now), bench.commit) == (True, 0)
    bench.write()
    assert bench.commit == 3


def test_a_removed_node_does_not_campaign() -> None:
    bench = follower()
    bench.receive(1, Append(1, 0, 0, 1, 1, bench.now, (Entry(1, 1, KIND_VOTERS, encode_voters((1, 2))),)))
    bench.receive(1, TimeoutNow(1))
    assert bench.machine.role is Role.FOLLOWER


def test_an_observers_vote_does_not_count() -> None:
    bench = follower()
    bench.feed(PeerUp(3, 1, process_id(3), False))
    bench.receive(1, TimeoutNow(1))
    bench.write()
    bench.receive(3, VoteReply(2, 1, False, True))
    assert bench.machine.role is Role.CANDIDATE


def test_a_promoted_observer_keeps_its_match_index() -> None:
    bench = Bench()
    bench.feed(PeerUp(3, 1, process_id(3), False))
    bench.lead()
    bench.write()
    bench.accept(1, 1)
    bench.accept(3, 1)
    bench.feed(Propose(1, encode_voters(range(4)), LONG, KIND_VOTERS))
    assert bench.machine.progress[3].match == 1


def test_a_long_backlog_is_not_scanned() -> None:
    bench = Bench(boot=LoadedState(term=1, entries=log(*[1] * 2000)))
    bench.lead()
    bench.write()
    with mock.patch.object(bench.machine.log, "term_at", wraps=bench.machine.log.term_at) as reads:
        for matched in (1000, 2000, 2001):
            assert bench.commit == 0
            bench.accept(1, matched)
    assert bench.commit == 2001
    assert reads.call_count < 100


def test_five_voters_commit_the_third_highest_index() -> None:
    bench = Bench(5)
    bench.lead()
    for ticket in range(9):
        bench.propose(ticket)
    bench.write()
    for peer, matched, commit in [(1, 4, 0), (2, 9, 4), (3, 6, 6), (4, 10, 9)]:
        bench.accept(peer, matched)
        assert bench.commit == commit


def test_a_rejected_proposal_does_not_shift_the_indexes_of_its_batch() -> None:
    bench = Bench(1, max_command_bytes=1)
    bench.feed(Tick())
    bench.write()
    bench.machine.propose([Propose(0, b"a", LONG), Propose(1, b"too large", LONG), Propose(2, b"b", LONG)], 0)
    bench.feed()
    bench.write()
    assert {each.ticket: each.index for each in bench.outcomes if each.result is Result.COMMITTED} == {0: 2, 2: 3}
    assert [entry.command for entry in bench.machine.entries(2, 3)] == [b"a", b"b"]


def test_an_append_after_an_entry_of_another_term_is_rejected() -> None:
    bench = follower(1, 1, term=3)
    bench.append(1, 3, (2, 2), 3)
    assert (bench.last_reply().ok, bench.terms) == (False, [1, 1])


def test_an_unverified_tail_is_not_committed() -> None:
    bench = Bench(boot=LoadedState(term=2, entries=log(1, 1, 1)))
    bench.append(1, 2, (1, 1), commit=3, last=3)
    assert bench.commit == 1


def test_a_delayed_append_does_not_lower_the_commit_index() -> None:
    bench = follower(1, 1, 1)
    bench.append(1, 1, (3, 1), commit=3)
    bench.append(1, 1, (1, 1), commit=1)
    assert bench.commit == 3


def test_an_append_may_start_inside_the_snapshot() -> None:
    bench = Bench(boot=LoadedState(term=1, snapshot=SnapshotData(2, 1, b"")))
    bench.append(1, 1, (1, 1), 1, 1)
    assert bench.last_reply().received == 3


def test_entries_in_flight_are_not_sent_again() -> None:
    bench = Bench()
    bench.lead()
    bench.accept(1, 1)
    bench.propose(1)
    bench.propose(2)
    bench.accept(1, 2)
    assert [entry.index for sent in bench.take(Append, 1) for entry in sent.entries] == [1, 2, 3]


def test_a_peer_that_lost_its_disk_no_longer_counts() -> None:
    bench = Bench()
    bench.lead()
    bench.accept(1, 1)
    bench.feed(PeerUp(1, 2, b"new life", True))
    bench.write()
    assert bench.commit == 0


def test_a_prevote_compares_logs_and_changes_nothing() -> None:
    bench = without_leader_contact(Bench(boot=LoadedState(term=2, vote=1, entries=log(1, 2))))
    bench.receive(
        2,
        vote_request(2, pre_vote=True),
        vote_request(7, pre_vote=True),
        vote_request(2, (9, 1), pre_vote=True),
        vote_request(1, pre_vote=True),
        vote_request(2),
    )
    assert [response.granted for response in bench.take(VoteReply)] == [True, True, False, False, False]
    assert (bench.machine.term, bench.machine.vote, bench.steps) == (2, 1, [])


# -- the library decides --------------------------------------------------------------------------------------

RULES = {
    "VoteGivenTwice": elections.test_the_same_candidate_gets_the_same_response_again_and_another_one_does_not,
    "OldLogsElected": elections.test_a_candidate_with_an_older_log_gets_no_vote,
    "MinorityElects": elections.test_one_nodes_vote_given_twice_does_not_elect,
    "NoConsistencyCheck": test_an_append_after_an_entry_of_another_term_is_rejected,
    "OldTermsCommitByCounting": appends.test_entries_of_an_older_term_commit_only_under_one_of_this_term,
    "MinorityCommits": test_five_voters_commit_the_third_highest_index,
}


def assert_breaks(edit: Edit, test: Callable[[], None]) -> None:
    test()
    with edit.applied(), pytest.raises((AssertionError, RaftBroken)):
        test()


@pytest.mark.parametrize("rule", LIBRARY_EDITS)
def test_breaking_a_rule_inside_the_library_fails_a_test(rule: str) -> None:
    assert_breaks(LIBRARY_EDITS[rule], RULES[rule])


# -- guards ---------------------------------------------------------------------------------------------------

GUARDS = {
    "eager-truncation": (
        Edit(
            _Journal,
            "deleteEntriesFrom",
            "self.end = self._log.base_index + row - 1",
            "self._state.truncate(self._log.base_index + row)",
        ),
        appends.test_an_append_after_an_old_entry_does_not_truncate_an_acknowledged_tail,
    ),
    "unverified-commit": (EDITS["CommitBeyondMatched"], test_an_unverified_tail_is_not_committed),
    "commit-regression": (
        Edit(_Journal, "setRaftCommitIndex", "raise_commit(index)", "commit = index"),
        test_a_delayed_append_does_not_lower_the_commit_index,
    ),
    "compacted-prefix": (
        Edit(Library, "append", "prev_index < log.base_index", "False"),
        test_an_append_may_start_inside_the_snapshot,
    ),
    "early-acknowledgement": (
        EDITS["UndurableAcknowledged"],
        appends.test_entries_are_reported_as_matched_only_once_durable,
    ),
    "leader-counted-early": (
        EDITS["OwnEntriesCountAtOnce"],
        appends.test_the_leaders_own_entry_counts_when_it_is_durable,
    ),
    "backlog-scan": (Edit(Library, "advance_commit", "index - 1", "state.commit"), test_a_long_backlog_is_not_scanned),
    "stale-response": (OLD_REPLIES_COUNT, appends.test_a_late_reply_of_an_older_term_changes_nothing),
    "match-never-lowered": (EDITS["RestartedPeerKeepsMatch"], test_a_peer_that_lost_its_disk_no_longer_counts),
    "no-flow-control": (
        Edit(
            Library,
            "build_append",
            "self.next[peer] + len(batch) - 1, _rows(batch)",
            "None, _rows(self._state.log.slice(self.next[peer], _UNLIMITED))",
        ),
        appends.test_messages_follow_each_other_within_the_window,
    ),
    "resend-in-flight": (Edit(Library, "acknowledge", ", before)", ", 0)"), test_entries_in_flight_are_not_sent_again),
    "duplicate-vote": (EDITS["VotesCounted"], elections.test_one_nodes_vote_given_twice_does_not_elect),
    "vote-not-repeated": (Edit(Library, "grants_vote", "return True", "pass"), RULES["VoteGivenTwice"]),
    "disruptive-vote": (
        EDITS["DisruptiveVotesGranted"],
        partial(elections.test_a_node_with_a_live_leader_votes_only_in_a_transfer, pre_vote=False),
    ),
    "no-prevote": (
        Edit(Election, "_count_pre_vote", "self._peers.majority", "1"),
        elections.test_prevote_changes_no_term_and_precedes_every_election,
    ),
    "response-term-ignored": (
        Edit(Machine, "_on_message", "_TERM_NOT_ADOPTED", "(*_TERM_NOT_ADOPTED, messages.VoteReply)"),
        elections.test_a_refusal_shows_the_higher_term_and_it_is_adopted,
    ),
    "receipt-time": (
        EDITS["LeaseByReceipt"],
        elections.test_a_stalled_leader_that_wakes_with_a_full_socket_does_not_say_that_it_leads,
    ),
    "sole-voter-election": (
        Edit(Election, "_count_pre_vote", "campaign())", "campaign()); self._check_won()"),
        test_a_sole_voter_leads_and_commits_only_what_is_durable,
    ),
    "concurrent-changes": SCHEDULED["V2ConcurrentChanges"][::-1],
    "change-forgotten": SCHEDULED["V1ChangeForgotten"][::-1],
    "snapshot-ahead": SCHEDULED["V1SnapshotAhead"][::-1],
    "removal-ignored": (
        Edit(Election, "_can_campaign", "not in state.log.voters", "is None"),
        test_a_removed_node_does_not_campaign,
    ),
    "any-vote-counts": (
        Edit(Election, "on_vote_reply", "peer not in self._peers.voters", "False"),
        test_an_observers_vote_does_not_count,
    ),
    "progress-dropped": (Edit(Library, "_change", "] = indexes", "]"), test_a_promoted_observer_keeps_its_match_index),
    "sole-voter-commit": (
        Edit(Library, "campaign", "_UNLIMITED", "self._state.commit"),
        test_a_sole_voter_leads_and_commits_only_what_is_durable,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("defect", GUARDS)
def test_removing_a_guard_fails_a_test(defect: str) -> None:
    assert_breaks(*GUARDS[defect])


def test_every_guard_is_tested_and_documented() -> None:
    source = "".join(path.read_text() for path in Path(library.__file__).parent.glob("*.py"))
    assert sorted(re.findall(r"# Defect ([a-z-]+):", source)) == sorted(GUARDS)
    manual = (Path(__file__).parents[4] / "docs" / "internals" / "raft.md").read_text()
    assert [defect for defect in GUARDS if f"| `{defect}` |" not in manual] == []


# -- unreachable code -----------------------------------------------------------------------------------------


def test_methods_that_pickle_or_change_membership_are_disabled() -> None:
    unsafe = re.compile(r"pickle\.|__serializer\.|__otherNodes(\.add|\.discard| =)")
    methods = {name: inspect.getsource(value) for name, value in vars(SyncObj).items() if inspect.isfunction(value)}
    enabled = {name for name, source in methods.items() if unsafe.search(source) and name not in vars(_SyncObj)}
    # Sending pickles an entry above the batch size, and receiving unpickles only messages with these two keys.
    # The library reaches `__doChangeCluster` only through disabled methods; FlyQ calls it with the log's voters.
    assert enabled == {"__init__", RECEIVE, "_SyncObj__sendAppendEntries", "_SyncObj__doChangeCluster"}
    assert not re.search(r"\b(transmission|serialized)\b", inspect.getsource(library))
    raft = Bench().machine._library._raft
    assert raft.conf.appendEntriesBatchSizeBytes == 2**62
    assert raft._SyncObj__transport._onUtilityMessageCallbacks == {}
    with pytest.raises(RaftBroken, match="disables"):
        raft.addNodeToCluster("3")


@pytest.mark.parametrize("command_type", range(4))
def test_a_command_in_the_librarys_own_format_is_opaque(command_type: int) -> None:
    entry = Entry(1, 1, KIND_COMMAND, bytes([command_type]) + pickle.dumps(["rem", 2, 2]))
    bench = follower()
    bench.receive(1, Append(1, 0, 0, 1, 1, bench.now, (entry,)))
    bench.lead()
    assert bench.machine.entries(1, 1) == (entry,)
    assert bench.machine._library._raft.otherNodes == {1, 2}


@pytest.mark.slow
def test_a_simulation_calls_no_pickle_file_or_network_code_of_the_library() -> None:
    called = set()

    def record(frame: FrameType, event: str, arg: object) -> None:
        if event == "call" and (module := frame.f_globals.get("__name__", "")).startswith("pysyncobj."):
            called.add(f"{module.removeprefix('pysyncobj.')}.{frame.f_code.co_qualname}")

    Bench()  # creates the global resolver, once per process
    sys.setprofile(record)
    try:
        run_seed(5)
    finally:
        sys.setprofile(None)
    in_memory = (
        "syncobj.",
        "config.",
        "fast_queue.",
        "monotonic.",
        "node.Node.",
        "transport.Transport.",
        "journal.Journal.",
    )
    assert {"syncobj.SyncObj.__onBecomeLeader", "syncobj.SyncObj.__sendNextNodeIdx"} <= called
    assert {name for name in called if not name.startswith(in_memory)} == {  # all from the constructor, without I/O
        "dns_resolver.globalDnsResolver",
        "dns_resolver.DnsCachingResolver.setTimeouts",
        "dns_resolver.DnsCachingResolver.setPreferredAddrFamily",
        "poller.createPoller",
        "poller.PollPoller.__init__",
        "serializer.Serializer.__init__",
    }
