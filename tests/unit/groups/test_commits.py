"""Batching of offset commits into commands (O1), and expiry (O4, O5)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flyq.groups.commits import BUSY_LINGER_SECONDS, MAX_COMMIT_BYTES_PER_COMMAND, MAX_ENTRIES_PER_COMMAND, CommitQueue
from flyq.groups.expiry import expired
from flyq.metadata.commands.commands import decode_command, encode_command
from flyq.metadata.commands.group_commands import Commit, CommitOffsets, CommittedOffset
from flyq.metadata.image.group_image import GroupState, OffsetEntry, OffsetsPartition
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.tombstones import Tombstone, Tombstones
from flyq.model.errors import BrokerBusy, InvalidRequest, NotOwner, OutcomeUnknown
from flyq.model.limits import MAX_OFFSET_METADATA
from flyq.model.returning_clients import MIN_WINDOW_SECONDS, WAIT_FROM_SCORE


def commit(entries: int = 1, metadata: bytes = b"") -> Commit:
    return Commit(b"g", b"m", 5, 1, 9, [CommittedOffset(4, n, 1, metadata=metadata) for n in range(entries)])


LARGE = commit(MAX_COMMIT_BYTES_PER_COMMAND // MAX_OFFSET_METADATA, bytes(MAX_OFFSET_METADATA))


def test_commits_are_due_at_once_and_share_a_command() -> None:
    committing = CommitQueue()
    committing.add("a", commit(), 10.0)
    committing.add("b", commit(2), 10.001)
    assert committing.next_due == 10.0
    [batch] = committing.take(10.001)
    assert [len(c.offsets) for c in batch.command.commits] == [1, 2]
    assert committing.next_due is None
    first, second = committing.done(batch.number, [[(0, 77)], [(0, 77), (NotOwner.code, 3)]], 10.002)
    assert (first.token, first.outcomes[0].error, first.outcomes[0].entry_index) == ("a", None, 77)
    assert isinstance(second.outcomes[1].error, NotOwner)
    assert second.outcomes[1].entry_index == 3


def test_commits_during_a_command_in_flight_share_the_next() -> None:
    committing = CommitQueue()
    committing.add("a", commit(), 1.0)
    [first] = committing.take(1.0)
    for n in range(20):
        committing.add(n, commit(), 1.005 + n / 10_000)
    assert committing.next_due == 1.005 + BUSY_LINGER_SECONDS
    assert committing.take(1.010) == []
    committing.done(first.number, [[(0, 1)]], 1.010)
    [second] = committing.take(1.010)
    assert len(second.command.commits) == 20
    committing.add("late", commit(), 1.011)
    assert [len(batch.command.commits) for batch in committing.take(1.011 + BUSY_LINGER_SECONDS)] == [1]


class Committers:
    """Members that commit through one queue. A command takes 2 ms."""

    def __init__(self) -> None:
        self.queue = CommitQueue()
        self.now = 1.0

    def add(self, members, entries=1) -> None:
        for member in members:
            self.queue.add(member, replace(commit(entries), member=member.encode()), self.now)

    def run(self, meanwhile="") -> str:
        """Send and apply the next command, during which the members in `meanwhile` commit. Return its members."""
        self.now = max(self.now, self.queue.next_due)
        [batch] = self.queue.take(self.now)
        self.add(meanwhile)
        self.now += 0.002
        results = self.queue.done(batch.number, [[(0, 1)]] * len(batch.command.commits), self.now)
        return "".join(sorted(result.token for result in results))


@pytest.fixture
def waiting():
    """The members a to d have always committed again at once, and have just been answered. Member z waits."""
    committers = Committers()
    for _ in range(WAIT_FROM_SCORE):
        committers.add("abcd")
        committers.run()
    committers.add("abcd")
    committers.run(meanwhile="z")
    return committers


def test_a_command_waits_until_most_of_the_answered_members_have_returned(waiting) -> None:
    waiting.add("ab")
    assert waiting.queue.next_due == pytest.approx(waiting.now + MIN_WINDOW_SECONDS)
    waiting.add("c")
    assert waiting.queue.next_due <= waiting.now
    assert waiting.run() == "abcz"


def test_other_members_and_repeated_commits_are_not_returns(waiting) -> None:
    waiting.add("aaawxy")
    assert waiting.queue.next_due > waiting.now


def test_a_full_command_does_not_wait_for_members_to_return(waiting) -> None:
    waiting.add("y", MAX_ENTRIES_PER_COMMAND - 1)
    assert waiting.queue.next_due <= waiting.now


def test_the_wait_for_members_does_not_prolong_the_longest_wait(waiting) -> None:
    waiting.add("abcd")
    [batch] = waiting.queue.take(waiting.now)
    waiting.add("y")
    waiting.now += BUSY_LINGER_SECONDS
    waiting.queue.done(batch.number, [[(0, 1)]] * 5, waiting.now)
    assert len(waiting.queue.take(waiting.now)) == 1


@pytest.mark.parametrize(("members", "pause"), [("a", 0), ("abcd", 2 * MIN_WINDOW_SECONDS)], ids=["lone", "pausing"])
def test_commits_of_a_lone_member_or_of_pausing_ones_never_wait(members, pause) -> None:
    committers = Committers()
    for _ in range(3 * WAIT_FROM_SCORE):
        committers.add(members)
        assert committers.queue.next_due <= committers.now
        committers.run(meanwhile="z" if pause else "")
        assert not pause or committers.queue.next_due <= committers.now
        committers.now += pause


def test_many_are_due_at_once_and_split() -> None:
    committing = CommitQueue()
    for n in range(7):
        committing.add(n, commit(100), 1.0)
    batches = committing.take(1.0)
    assert [sum(len(c.offsets) for c in b.command.commits) for b in batches] == [MAX_ENTRIES_PER_COMMAND, 200]
    assert len({b.number for b in batches}) == 2
    tokens = [done.token for b in batches for done in committing.failed(b.number, OutcomeUnknown())]
    assert tokens == list(range(7))


@pytest.mark.parametrize(
    ("commits", "commands"),
    [
        ([commit(MAX_ENTRIES_PER_COMMAND - 1), commit(2)], 2),
        ([commit(metadata=bytes(MAX_OFFSET_METADATA)), LARGE], 2),
        ([LARGE], 1),
    ],
    ids=["entries", "bytes", "one commit"],
)
def test_a_full_command_does_not_wait_for_the_one_in_flight(commits, commands) -> None:
    committing = CommitQueue()
    committing.add("in flight", commit(), 1.0)
    committing.take(1.0)
    for token, each in enumerate(commits):
        committing.add(token, each, 1.0)
    assert len(committing.take(1.0)) == commands


def test_bounds() -> None:
    committing = CommitQueue()
    with pytest.raises(InvalidRequest):
        committing.add("huge", commit(1200, bytes(MAX_OFFSET_METADATA)), 1.0)
    large = commit(500, bytes(1024))
    with pytest.raises(BrokerBusy):
        for n in range(100):
            committing.add(n, large, 1.0)
    for batch in committing.take(1.0):
        committing.done(batch.number, [[(0, 1)] * 500] * len(batch.command.commits), 1.5)
    committing.add("again", large, 2.0)


@pytest.mark.parametrize(
    "bad",
    [
        CommittedOffset(0, 0, 1),
        CommittedOffset(4, 10_000, 1),
        CommittedOffset(4, 0, 2**62 + 1),
        CommittedOffset(4, 0, 1, previous=2**62 + 1),
    ],
)
def test_an_oversized_commit_is_refused_alone(bad: CommittedOffset) -> None:
    """The protocol allows these values. In a shared command they would cause every commit to be refused."""
    committing = CommitQueue()
    committing.add("good", commit(), 1.0)
    with pytest.raises(InvalidRequest, match="out of range"):
        committing.add("bad", Commit(b"g", b"m", 5, 1, 9, [bad]), 1.0)
    [batch] = committing.take(1.0)
    assert decode_command(encode_command(batch.command)) == CommitOffsets([commit()])


def test_waiters_are_notified_when_the_broker_stops() -> None:
    committing = CommitQueue()
    committing.add("in flight", commit(), 1.0)
    committing.take(2.0)
    committing.add("waiting", commit(), 3.0)
    done = committing.fail_all()
    assert {d.token for d in done} == {"in flight", "waiting"}
    assert all(isinstance(d.error, OutcomeUnknown) for d in done)
    assert committing.take(9.0) == []


def entry(time_ms: int, log_offset: int) -> OffsetEntry:
    return OffsetEntry(1, 1, b"", time_ms, b"", 0, 1, log_offset)


def test_expiry_selects_old_offsets_of_empty_groups() -> None:
    groups = {
        b"old": GroupState(offsets=PersistentMap([((4, 0), entry(100, 0)), ((4, 1), entry(900, 1))])),
        b"flyq-dead-letters": GroupState(offsets=PersistentMap([((4, 0), entry(100, 2))])),
        b"left lately": GroupState(offsets=PersistentMap([((4, 0), entry(100, 2))]), emptied_ms=950),
        b"keeps long": GroupState(
            offsets=PersistentMap([((4, 0), entry(100, 3))]), configs={"offsets.retention.ms": "5000"}
        ),
    }
    tombstones = Tombstones([Tombstone(b"t", 4, 0, at, 100 * at) for at in (4, 5, 6)])
    partition = OffsetsPartition(3, 1, 8, 7, ((1, 0),), PersistentMap(groups.items()), tombstones)
    first, *rest = expired(partition, 1_000, retention_ms=500, tombstone_ms=450)
    assert (first.leader_epoch, first.partition, first.before_ms) == (8, 3, 500)
    assert first.entries == [(b"old", 4, 0)]
    assert [(c.entries, c.tombstones_below) for c in rest if c.entries or c.tombstones_below] == [([], 6)]


def test_a_tombstone_from_the_future_does_not_keep_later_ones() -> None:
    times = enumerate((10**9, 100, 10**9, 900))
    tombstones = Tombstones([Tombstone(b"t", 4, 0, offset, time_ms) for offset, time_ms in times])
    partition = OffsetsPartition(3, 1, 8, 7, ((1, 0),), PersistentMap(), tombstones)
    assert [command.tombstones_below for command in expired(partition, 1_000, tombstone_ms=450)] == [2]
