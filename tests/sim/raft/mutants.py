"""Rules switched off, one at a time: the simulation must notice each (a simulation that cannot fail shows nothing).

    python -m tests.sim.raft.mutants --seeds 2000 --first 100000 --steps 3000 [--only NAME]

Prints, for each, the seed that caught it and what was violated. Exit code 1 if one was not caught.
"""

from __future__ import annotations

import argparse
import sys
import time

from msgspec.structs import replace

from flyq.host.filesystem import FileSystem
from flyq.raft import store as store_module
from flyq.raft.journal import HeaderCheck, Journal
from flyq.raft.journal_format import Entry, scan
from flyq.raft.machine import Machine
from flyq.raft.machine_types import Boot, Role, SnapshotData, Step, StoreTerm, Truncate
from flyq.raft.member_store import MemberStore
from flyq.raft.messages import Append, AppendReply, Message, SnapshotChunk, VoteReply, VoteRequest
from tests.sim.raft.run import STEPS, run_seed


class OwnEntriesCountAtOnce(Machine):
    """RF1: the leader counts its own entry before it is durable."""

    def own_match(self) -> int:
        return self.log.last_index


class GenerationsIgnored(Machine):
    """RF1: a completion from before a truncation raises durable."""

    def _raise_durable(self, generation: int, end: int) -> None:
        self.durable = max(self.durable, min(end, self.log.last_index))


class OldTermsCommitByCounting(Machine):
    """RF1: entries of an older term commit by counting."""

    def advance_commit(self) -> None:
        if self.role is Role.LEADER:
            self.raise_commit(sorted([self.durable, *(p.match for p in self.progress.values())])[-self.majority])


class InstallKeepsDurable(Machine):
    """RF1a: an install does not lower durable."""

    def install(self, snapshot: SnapshotData) -> None:
        durable = self.durable
        super().install(snapshot)
        self.durable = durable


class UndurableAcknowledged(Machine):
    """RF1b: a follower acknowledges what is not on its disk."""

    def counted_match(self) -> int:
        return self.verified


class TermShownEarly(Machine):
    """RF4: messages do not wait for the term and vote that they show."""

    def send_after(self, seq: int, peer: int, message: Message) -> None:
        super().send_after(0, peer, message)


class VoteNotStored(MemberStore):
    """RF4: the vote does not survive a restart."""

    def execute(self, step: Step) -> None:
        super().execute(StoreTerm(step.seq, step.generation, step.term, None) if isinstance(step, StoreTerm) else step)


class TermNotLoaded(MemberStore):
    """RF4: the term does not survive a restart."""

    def load_member(self) -> Boot:
        boot = super().load_member()
        return Boot(0, None, boot.snapshot, boot.entries, boot.commit, boot.full)


class StaleSnapshotInstalled(Machine):
    """RF5: any snapshot is installed, also one that is older than the state."""

    def _has_it(self, message: SnapshotChunk) -> bool:
        return False


class OldRepliesCount(Machine):
    """RF6: replies of another term count."""

    def _is_mine(self, term: int) -> bool:
        return self.role is Role.LEADER


class TruncatesAfterEveryAppend(Machine):
    """RF7: what follows the entries of a message is cut, conflict or not."""

    def _offer(self, peer: int, message: Append) -> int | None:
        taken = super()._offer(peer, message)
        if taken is not None and self.commit <= taken < self.log.last_index and taken >= self.log.base_index:
            self.verified = min(self.verified, taken)
            self.truncate_log(taken + 1)
        return taken


class NoConsistencyCheck(Machine):
    """RF7: entries are taken whatever stands before them."""

    def _offer(self, peer: int, message: Append) -> int | None:
        return super()._offer(peer, replace(message, prev_term=self.log.term_at(message.prev_index)))


class CommitBeyondMatched(Machine):
    """RF7: the leader's commit index holds for the whole own log."""

    def on_append(self, peer: int, message: Append) -> None:
        super().on_append(peer, message)
        if message.term == self.term:
            self.raise_commit(min(message.commit, self.log.last_index))


class ConflictsKept(Machine):
    """RF7: a conflict is cut in memory only."""

    def resolve_conflict(self, index: int) -> None:
        self.stage_appends()
        self.log.truncate_from(index)
        self._staged = index - 1


class NewLifeKeepsMatch(Machine):
    """RF7: a peer that comes back with an empty disk is believed to have what it had."""

    def on_peer_reset(self, peer: int, *, anew: bool) -> None:
        super().on_peer_reset(peer, anew=False)


class VotesCounted(Machine):
    """RF8: votes are a number."""

    def on_vote_reply(self, peer: int, message: VoteReply) -> None:
        if message.granted and peer in self.votes and not message.pre:
            peer = -len(self.votes)
        super().on_vote_reply(peer, message)


class VoteGivenTwice(Machine):
    """RF8: a vote is given to every candidate of a term."""

    def on_vote_request(self, peer: int, message: VoteRequest) -> None:
        if self.role is Role.FOLLOWER:
            self.library._raft._SyncObj__votedForNodeId = None
        super().on_vote_request(peer, message)


class OldLogsElected(Machine):
    """RF8: a vote does not look at the candidate's log."""

    def _is_current(self, message: VoteRequest) -> bool:
        return True


class NoStickiness(Machine):
    """RF8: votes are given although a leader was heard just now."""

    def heard_recently(self) -> bool:
        return False


class HandoverKeepsLease(Machine):
    """RF8: a leader that asks another to stand goes on to say that it leads."""

    def has_lease(self, now: int) -> bool:
        handing_over, self.handing_over = self.handing_over, False
        try:
            return super().has_lease(now)
        finally:
            self.handing_over = handing_over


class InstallCommitsAtOnce(Machine):
    """RF9: the commit index moves when the install begins."""

    def install(self, snapshot: SnapshotData) -> None:
        super().install(snapshot)
        self.commit = max(self.commit, snapshot.index)
        self.installing = None


class LeaseByReceipt(Machine):
    """RF10: what counts is when an answer came in."""

    def note_answer(self, peer: int, sent_at: int, rejoin: bool) -> None:
        super().note_answer(peer, self.now, rejoin)


class RejoinSkipped(MemberStore):
    """RF18: a node with an empty disk takes part at once."""

    def load_member(self) -> Boot:
        boot = super().load_member()
        return Boot(boot.term, boot.vote, boot.snapshot, boot.entries, boot.commit, True)


class RejoinAsksAMajority(Machine):
    """RF18: not all others are asked for their term."""

    def heard_enough(self) -> bool:
        return sum(full for _, full in self._answers.values()) >= 1


class MarkerWithoutTarget(Machine):
    """RF18: a full member as soon as T is durable."""

    def on_term_durable(self) -> None:
        super().on_term_durable()
        if not self.full and self._spent_seq is not None and self._marker_seq is None:
            self._marker_seq = self.set_marker(True)


class RejoiningCounts(Machine):
    """RF18: the leader counts what a rejoining node has."""

    def on_append_reply(self, peer: int, message: AppendReply) -> None:
        if message.rejoin:
            fields = {name: getattr(message, name) for name in message.__struct_fields__}
            message = AppendReply(**{**fields, "rejoin": False})
        super().on_append_reply(peer, message)


class TruncationForgotten(MemberStore):
    """RF3b: a truncation does not reach the disk."""

    def execute(self, step: Step) -> None:
        if isinstance(step, Truncate):
            journal = self.journal
            at = step.index - journal.header.base_index - 1
            term = journal.term_at(step.index - 1)
            del journal._positions[at:]
            journal._end_term = term or 0
            return
        super().execute(step)


class _BelievingJournal(Journal):
    """RF3a: what the page cache shows at start counts as durable."""

    @classmethod
    def open(cls, fs: FileSystem, path: str, check: HeaderCheck) -> tuple[Journal, list[Entry]]:
        found = scan(fs.read_bytes(path), path)
        check(found.header, found.header.base_index + len(found.entries))
        end_term = found.entries[-1].term if found.entries else found.header.base_term
        journal = cls(fs, path, found.header, found.positions, end_term)
        if found.end < journal.size:
            journal._cut(found.end)
        return journal, found.entries


class NothingSyncedAtStart(MemberStore):
    """RF3a: see `_BelievingJournal`."""

    def load_member(self) -> Boot:
        store_module.Journal = _BelievingJournal  # type: ignore[misc]
        try:
            return super().load_member()
        finally:
            store_module.Journal = Journal  # type: ignore[misc]

    def _make_durable(self) -> None:
        return


# `OldRepliesCount` and `RejoinAsksAMajority` take a chain of events that seeds do not find: stories of
# tests/unit/raft/test_cluster_stories.py catch them.
MACHINES: tuple[type[Machine], ...] = (
    OwnEntriesCountAtOnce,
    GenerationsIgnored,
    OldTermsCommitByCounting,
    InstallKeepsDurable,
    UndurableAcknowledged,
    TermShownEarly,
    StaleSnapshotInstalled,
    TruncatesAfterEveryAppend,
    NoConsistencyCheck,
    CommitBeyondMatched,
    ConflictsKept,
    NewLifeKeepsMatch,
    VotesCounted,
    VoteGivenTwice,
    OldLogsElected,
    NoStickiness,
    HandoverKeepsLease,
    InstallCommitsAtOnce,
    LeaseByReceipt,
    MarkerWithoutTarget,
    RejoiningCounts,
)
STORES: tuple[type[MemberStore], ...] = (
    VoteNotStored,
    TermNotLoaded,
    RejoinSkipped,
    TruncationForgotten,
    NothingSyncedAtStart,
)
MUTANTS: dict[str, tuple[type[Machine], type[MemberStore]]] = {
    **{machine.__name__: (machine, MemberStore) for machine in MACHINES},
    **{store.__name__: (Machine, store) for store in STORES},
}


def hunt(name: str, first: int, seeds: int, steps: int = STEPS) -> tuple[int, str] | None:
    """The first seed that catches a mutant, and what it says; None when none does."""
    machine, store = MUTANTS[name]
    for seed in range(first, first + seeds):
        try:
            run_seed(seed, steps, machine, store)
        except AssertionError as error:
            return seed, str(error).partition("\n")[0]
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description="Rules of consensus switched off, one at a time")
    parser.add_argument("--seeds", type=int, default=2000, help="how many at most, for each")
    parser.add_argument("--first", type=int, default=100_000)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--only", help="one mutant")
    options = parser.parse_args()
    missed = 0
    for name in [options.only] if options.only else MUTANTS:
        began = time.monotonic()
        found = hunt(name, options.first, options.seeds, options.steps)
        took = time.monotonic() - began
        if found is None:
            missed += 1
            print(f"{name}: NOT caught by {options.seeds} seeds ({took:.0f} s)", flush=True)
        else:
            print(f"{name}: caught after {found[0] - options.first + 1} seeds ({took:.0f} s): {found[1]}", flush=True)
    print(f"{len(MUTANTS)} rules, {missed} not caught")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
