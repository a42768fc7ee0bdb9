"""Invariants checked after every step, derived from the documented rules and the Raft paper rather than the code.

The checker observes the nodes' steps, messages, outcomes, roles, leadership claims and commit indexes, not the state
machine's internals. It also keeps a shadow of each disk, built from the executed steps and the state loaded at startup.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.machine_types import (
    AppendGroup,
    InstallSnapshot,
    LoadedState,
    Outcome,
    Result,
    SaveSnapshot,
    Step,
    StoreTerm,
    Truncate,
)
from flyq.raft.messages import AppendReply, Message, SnapshotChunk, VoteReply, VoteRequest
from tests.sim.raft.machine_model import Chain


class Violation(AssertionError):
    """An invariant does not hold."""


def demand(holds: bool, what: str) -> None:
    if not holds:
        raise Violation(what)


@dataclass
class Disk:
    """What one node's disk holds for certain."""

    term: int = 0
    vote: int | None = None
    snapshot: int = 0
    base: int = 0
    base_term: int = 0
    terms: list[int] = field(default_factory=list)

    def term_at(self, index: int) -> int | None:
        if index == self.base:
            return self.base_term
        return self.terms[index - self.base - 1] if self.base < index <= self.base + len(self.terms) else None

    def covers(self, index: int, term: int) -> bool:
        return index <= self.snapshot or self.term_at(index) == term

    def check_start(self, boot: LoadedState, writing: Sequence[Step]) -> None:
        """What was durable is there after any crash; what was being written may be."""
        replaced = any(isinstance(step, Truncate | InstallSnapshot) for step in writing)
        there = Disk()
        there.load(boot)
        stores = [(step.term, step.vote) for step in writing if isinstance(step, StoreTerm)]
        kept = (there.term, there.vote) in [(self.term, self.vote), *stores]
        demand(kept, f"RF4: term and vote were {self.term, self.vote}, a start finds {there.term, there.vote}")
        end = self.base + len(self.terms)
        if replaced:
            end = min([end, *(step.index - 1 for step in writing if isinstance(step, Truncate))])
        demand(
            there.covers(end, self.term_at(end) or 0) or replaced,
            f"RF3: index {end} was durable, a start finds up to {there.base + len(there.terms)}",
        )

    def load(self, boot: LoadedState) -> None:
        self.term, self.vote = boot.term, boot.vote
        self.base = self.snapshot = boot.snapshot.index if boot.snapshot else 0
        self.base_term = boot.snapshot.term if boot.snapshot else 0
        self.terms = [entry.term for entry in boot.entries]

    def done(self, step: Step) -> None:
        """The store has executed it."""
        if isinstance(step, AppendGroup):
            end = self.base + len(self.terms)
            demand(step.entries[0].index == end + 1, f"entry {step.entries[0].index} is written behind {end}")
            self.terms += [entry.term for entry in step.entries]
        elif isinstance(step, Truncate):
            del self.terms[step.index - self.base - 1 :]
        elif isinstance(step, StoreTerm):
            self.term, self.vote = step.term, step.vote
        elif isinstance(step, InstallSnapshot | SaveSnapshot):
            index, term = step.snapshot.index, step.snapshot.term
            if index > self.snapshot:
                keep = self.terms[index - self.base :] if self.term_at(index) == term else []
                self.snapshot, self.base, self.base_term, self.terms = index, index, term, keep


class Owner(Protocol):
    """A node, as far as the checker looks at it."""

    number: int
    disk: Disk
    full_on_disk: bool


class Checker:
    """The history of the whole cluster."""

    def __init__(self, voters: int) -> None:
        self.majority = voters // 2 + 1
        self.committed: list[tuple[int, int, bytes]] = [(0, 0, b"")]  # by index: term, kind, command
        self.chains: list[tuple[int, int]] = [(0, 0)]  # by index: count and value
        self.leaders: dict[int, tuple[int, bytes]] = {}  # term: (node, life)
        self.entries: dict[tuple[int, int], tuple[int, bytes]] = {}  # (index, term): (term before, command)
        self.wiped: dict[int, list[Disk]] = {}  # by node: what its lost disks held
        self.open: dict[int, tuple[bytes, int]] = {}  # proposals without an outcome yet, by ticket: command, node
        self.commands: dict[bytes, int] = {}  # committed commands: index
        self.refused: set[bytes] = set()
        self.acknowledged: dict[int, bytes] = {}  # index: command
        self.elections = 0
        self.outcomes = dict.fromkeys(Result, 0)
        self.installs = 0

    # -- steps: log matching ------------------------------------------------------------------------------------

    def staged(self, before: int, entries: tuple[Entry, ...]) -> None:
        """Entries enter some log, behind one of term `before`: index and term name one entry and all before it."""
        for entry in entries:
            known = self.entries.setdefault((entry.index, entry.term), (before, entry.command))
            demand(known == (before, entry.command), f"log matching: {entry} behind term {before}, elsewhere {known}")
            before = entry.term

    # -- messages: nothing is shown that is not durable ------------------------------------------------------------

    def sent(self, node: int, disk: Disk, full: bool, peer: int, message: Message) -> None:
        demand(message.term <= disk.term, f"RF4: node {node} shows term {message.term}, its disk has {disk.term}")
        if isinstance(message, AppendReply) and not message.rejoin:
            demand(full, f"RF18: node {node} gives an acknowledgement that counts, in rejoin")
            there = self._agrees(disk, message.matched, message.term)
            demand(there, f"RF1: node {node} acknowledges {message.matched}, not on disk")
        elif isinstance(message, VoteReply) and message.granted and not message.pre:
            shown = (disk.term, disk.vote) == (message.term, peer)
            demand(full and shown, f"RF4: node {node} shows a vote for {peer} in {message.term}, {disk} has not")
        elif isinstance(message, VoteRequest) and not message.pre:
            demand((disk.term, disk.vote) == (message.term, node), f"RF4: node {node} stands without its own vote")
        elif isinstance(message, SnapshotChunk):
            demand(message.index <= disk.snapshot, f"RF1b: node {node} sends a snapshot that is not on its disk")

    def _agrees(self, disk: Disk, index: int, term: int) -> bool:
        """The disk has `index` as the leader of `term` has it. What later leaders have committed says nothing of that
        one's log: then it is enough that there is something (`Cluster._check_matches` knows leaders' logs)."""
        if index < len(self.committed) and self.committed[-1][0] <= term:
            return disk.covers(index, self.committed[index][0])
        return index <= disk.snapshot or disk.term_at(index) is not None

    # -- roles ---------------------------------------------------------------------------------------------------

    def leads(self, node: int, life: bytes, term: int, term_at_end: int | None) -> None:
        """`term_at_end`: the term that the leader's log has at the last committed index (log matching does the rest).
        The first call for a leader counts as its election."""
        known = self.leaders.get(term)
        if known is not None:
            demand(known == (node, life), f"two leaders in term {term}: {known[0]} and {node}")
            return
        self.leaders[term] = (node, life)
        last = len(self.committed) - 1
        demand(
            term_at_end == self.committed[last][0] or self.committed[last][0] > term,
            f"leader completeness: node {node} leads term {term} without entry {last} of {self.committed[last][0]}",
        )

    # -- commits -------------------------------------------------------------------------------------------------

    def commits(self, node: int, entries: tuple[Entry, ...], nodes: Sequence[Owner]) -> None:
        """A node says that these are committed."""
        for entry in entries:
            found = (entry.term, entry.kind, entry.command)
            if entry.index < len(self.committed):
                there = self.committed[entry.index]
                demand(there == found, f"node {node} commits {found} at {entry.index}, where {there} was committed")
                continue
            demand(
                entry.index == len(self.committed), f"node {node} commits {entry.index} behind {len(self.committed)}"
            )
            self._check_majority(entry, nodes)
            self._commit(entry)

    def _commit(self, entry: Entry) -> None:
        chain = Chain()
        chain.index = entry.index - 1
        chain.count, chain.value = self.chains[-1]
        chain.apply(entry)
        self.chains.append((chain.count, chain.value))
        self.committed.append((entry.term, entry.kind, entry.command))
        if entry.kind == KIND_COMMAND:
            twice = self.commands.setdefault(entry.command, entry.index)
            demand(twice == entry.index, f"{entry.command!r} is committed at {twice} and {entry.index}")
            demand(entry.command not in self.refused, f"{entry.command!r} was refused and is committed")

    def _check_majority(self, entry: Entry, nodes: Sequence[Owner]) -> None:
        """The leader's claim. A copy that was lost with a disk counts: it was there; one on a rejoining node not."""
        having = 0
        for node in nodes:
            disks = [*self.wiped.get(node.number, ()), *([node.disk] if node.full_on_disk else [])]
            having += any(disk.covers(entry.index, entry.term) for disk in disks)
        demand(having >= self.majority, f"RF1: {entry} is committed with {having} copies on disk")

    def applied(self, node: int, chain: Chain) -> None:
        """State-machine safety."""
        demand(
            chain.index < len(self.chains), f"node {node} applied {chain.index}, committed are {len(self.chains) - 1}"
        )
        there = self.chains[chain.index]
        demand((chain.count, chain.value) == there, f"node {node} has another state at {chain.index}: {chain.count}")

    # -- proposals -----------------------------------------------------------------------------------------------

    def proposed(self, ticket: int, command: bytes, node: int) -> None:
        self.open[ticket] = (command, node)

    def forget(self, node: int) -> None:
        """The process is gone, and with it those who waited."""
        self.open = {ticket: waiting for ticket, waiting in self.open.items() if waiting[1] != node}

    def answered(self, outcome: Outcome) -> None:
        """Each exactly once; acknowledged means committed at that index, refused means never."""
        demand(outcome.ticket in self.open, f"RF13: {outcome} for a proposal that has ended or never began")
        command, _ = self.open.pop(outcome.ticket)
        self.outcomes[outcome.result] += 1
        if outcome.result is Result.COMMITTED:
            demand(
                outcome.index < len(self.committed) and self.committed[outcome.index][2] == command,
                f"{outcome} was acknowledged, and is not committed there",
            )
            self.acknowledged[outcome.index] = command
        elif outcome.result is not Result.UNKNOWN and command:
            demand(command not in self.commands, f"{outcome} was refused, and is committed")
            self.refused.add(command)

    def at_end(self) -> None:
        """All acknowledged commands are where they were."""
        for index, command in self.acknowledged.items():
            demand(self.committed[index][2] == command, f"acknowledged {command!r} is lost from {index}")
