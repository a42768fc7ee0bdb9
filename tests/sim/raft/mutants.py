"""Mutation tests: disable one rule at a time, and check that the simulation detects it.

    python -m tests.sim.raft.mutants --seeds 2000 --first 100000 --steps 3000 [--only NAME]

Prints the seed that caught each mutant and the violation. Exits with 1 if a mutant survives.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

from pysyncobj import SyncObj

from flyq.host.filesystem import FileSystem
from flyq.raft.core.elections import Election
from flyq.raft.core.first_election import FirstElectionGuard
from flyq.raft.core.follower import Follower
from flyq.raft.core.leader import Leader
from flyq.raft.core.library import Library, _Journal
from flyq.raft.core.peers import Peers
from flyq.raft.core.persistent_state import PersistentState
from flyq.raft.core.progress import Progress
from flyq.raft.core.rejoin import Rejoin
from flyq.raft.journal_format import Entry, scan
from flyq.raft.machine_types import LoadedState, RaftBroken, Step, StoreTerm, Truncate
from flyq.raft.store import store as store_module
from flyq.raft.store.journal import HeaderCheck, Journal
from flyq.raft.store.member_store import MemberStore
from tests.sim.mutant_runner import Detection, run_mutants, search
from tests.sim.raft.run import STEPS, run_seed
from tests.sim.raft.voter_mutants import SCHEDULED
from tests.support.mutation import Edit


class VoteNotStored(MemberStore):
    """RF4: the vote does not survive a restart."""

    def execute(self, step: Step) -> None:
        super().execute(StoreTerm(step.seq, step.generation, step.term, None) if isinstance(step, StoreTerm) else step)


class TermNotLoaded(MemberStore):
    """RF4: the term does not survive a restart."""

    def load_member(self) -> LoadedState:
        loaded = super().load_member()
        return LoadedState(0, None, loaded.snapshot, loaded.entries, loaded.commit, loaded.full_member)


class RejoinSkipped(MemberStore):
    """RF18: a node with an empty disk takes part at once."""

    def load_member(self) -> LoadedState:
        loaded = super().load_member()
        return LoadedState(loaded.term, loaded.vote, loaded.snapshot, loaded.entries, loaded.commit, True)


class TruncationForgotten(MemberStore):
    """RF3b: a truncation does not reach the disk."""

    def execute(self, step: Step) -> None:
        if isinstance(step, Truncate):
            journal = self.journal
            slot = step.index - journal.header.base_index - 1
            term = journal.term_at(step.index - 1)
            del journal._positions[slot:]
            journal._end_term = term or 0
            return
        super().execute(step)


class _UnsyncedJournal(Journal):
    """RF3a: data in the page cache at startup counts as durable."""

    @classmethod
    def open(cls, fs: FileSystem, path: str, check: HeaderCheck) -> tuple[Journal, list[Entry]]:
        data = fs.read_bytes(path)
        found = scan(data, path)
        check(found.header, found.header.base_index + len(found.entries))
        end_term = found.entries[-1].term if found.entries else found.header.base_term
        journal = cls(fs, path, found.header, found.positions, end_term)
        if data[found.end :].strip(b"\0"):
            journal._truncate(found.end)
        else:
            journal._size = found.end  # truncating the zeros would sync the file
        return journal, found.entries


class NoSyncAtStartup(MemberStore):
    """RF3a: see `_UnsyncedJournal`."""

    def load_member(self) -> LoadedState:
        store_module.Journal = _UnsyncedJournal  # type: ignore[misc]
        try:
            return super().load_member()
        finally:
            store_module.Journal = Journal  # type: ignore[misc]

    def _make_durable(self) -> None:
        return


RECEIVE = "_SyncObj__onMessageReceived"
LIBRARY_EDITS = {
    "VoteGivenTwice": Edit(SyncObj, RECEIVE, "self.__votedForNodeId is not None", "False"),
    "OldLogsElected": Edit(SyncObj, RECEIVE, "message['last_log_term']", "2**62"),
    "MinorityElects": Edit(SyncObj, RECEIVE, "self.__votesCount += 1", "self.__votesCount += 2"),
    "NoConsistencyCheck": Edit(SyncObj, RECEIVE, "prevEntries[0][2] != prevLogTerm", "False"),
    "OldTermsCommitByCounting": Edit(SyncObj, "_onTick", "commitTerm != self.__raftCurrentTerm", "False"),
    "MinorityCommits": Edit(SyncObj, "_onTick", "self.__raftMatchIndex[node] >= commitIdx", "True"),
}
"""Rules broken inside PySyncObj. They would go unnoticed if the library did not make these decisions."""
EDITS = {
    **LIBRARY_EDITS,
    "OwnEntriesCountAtOnce": Edit(Library, "advance_commit", "state.durable", "state.log.last_index"),
    "GenerationsIgnored": Edit(
        PersistentState,
        "complete",
        "step.generation == self.generation",
        "last_index := min(last_index, self.log.last_index)",
    ),
    "InstallKeepsDurable": Edit(PersistentState, "install", "self.commit", "self.durable"),
    "UndurableAcknowledged": Edit(Follower, "match", "self._state.durable", "self.verified"),
    "TermSentBeforeDurable": Edit(Peers, "send", "after > self._state.done_seq", "False"),
    "StaleSnapshotInstalled": Edit(Follower, "on_snapshot_chunk", "chunk.index <= state.commit or", "False and"),
    "TruncatesAfterEveryAppend": Edit(
        Library,
        "append",
        "self._journal.end = None",
        "end, self._journal.end = self._journal.end, None\n"
        "        if end is not None and self._state.commit <= end < log.last_index: self._state.truncate(end + 1)",
    ),
    "CommitBeyondMatched": Edit(
        _Journal,
        "__getitem__",
        "self.end is None",
        "self.batch is None and self._state.vote != self._state.config.node_id or self.end is None",
    ),
    "ConflictsKept": Edit(PersistentState, "truncate", "self._queue(Truncate(", "(Truncate("),
    "RestartedPeerKeepsMatch": Edit(Library, "reset_match", "self.match[peer] = 0", "pass"),
    "VotesCounted": Edit(Library, "count_vote", "peer not in self._voted", "True"),
    "DisruptiveVotesGranted": Edit(Election, "on_vote_request", "not leader_active", "True"),
    "HandoverKeepsLease": Edit(Leader, "has_lease", "not self.transferring", "True"),
    "InstallCommitsAtOnce": Edit(
        PersistentState, "install", "self._queued_index =", "self.commit = self._queued_index ="
    ),
    "LeaseByReceipt": Edit(Leader, "on_reply", "response.sent_at", "now"),
    "MarkerWithoutTarget": Edit(Rejoin, "on_match", "min(match, self._state.commit) >= index", "True"),
    "ReinstalledVotes": Edit(PersistentState, "__init__", "loaded.is_new_node and", "False and"),
    "NewNodeFollows": Edit(
        FirstElectionGuard, "missed_first_election", "isinstance(message, (Append, SnapshotChunk))", "False"
    ),
    "RejoiningCounts": Edit(Progress, "on_reply", "if response.rejoin", "if False"),
    "ObserverCommits": Edit(
        Leader,
        "on_reply",
        "if voter and progress.match > before:",
        "if not voter and progress.match > before:\n"
        "                self._state.raise_commit(min(progress.match, self._state.durable))\n"
        "            if progress.match > before:",
    ),
    "ObserverReplacesLeadersDisk": Edit(Library, "advance_commit", "self._other_voters", "self.match"),
    "ObserverExtendsLease": Edit(Leader, "_quorum_time", "self._peers.voters", "self.progress"),
    "ObserverCampaigns": Edit(
        Election, "on_timeout", "self.step_down(now)", "self._start_round(Role.PRE_CANDIDATE, (0, 0))"
    ),
    "ObserverAskedToVote": Edit(Election, "_start_round", "self._peers.voters", "self._peers.by_id"),
    "ObserverForgottenByLeader": Edit(
        Leader, "replicate", "self._peers.receives_log(peer)", "peer in self._peers.voters"
    ),
}
# Random seeds do not find this one; a scripted scenario in tests/unit/raft/test_cluster_scenarios.py does.
OLD_REPLIES_COUNT = Edit(Leader, "on_reply", "response.term != self._state.term", "False")
STORES = {
    store.__name__: store
    for store in (VoteNotStored, TermNotLoaded, RejoinSkipped, TruncationForgotten, NoSyncAtStartup)
}
MUTANTS = (*EDITS, *STORES, *SCHEDULED)


def hunt(name: str, first: int, seeds: int, steps: int = STEPS) -> Detection | None:
    if name in SCHEDULED:
        schedule, edit = SCHEDULED[name]
        return search(edit.applied, lambda seed: _run_schedule(schedule), first, 1)
    run = partial(run_seed, steps=steps, make_store=STORES.get(name, MemberStore))
    return search(EDITS[name].applied if name in EDITS else nullcontext, run, first, seeds)


def _run_schedule(schedule: Callable[[], object]) -> None:
    try:
        schedule()
    except (AssertionError, RaftBroken) as error:
        raise AssertionError(f"{schedule.__name__}: {error}") from error


if __name__ == "__main__":
    sys.exit(
        run_mutants("Mutation tests of the Raft simulation", MUTANTS, hunt, first=100_000, seeds=2000, steps=STEPS)
    )
