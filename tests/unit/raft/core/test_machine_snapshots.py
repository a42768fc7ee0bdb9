"""Snapshots in the Raft machine, whole and in chunks (RF1a, RF5, RF9)."""

from __future__ import annotations

from flyq.raft.machine_types import (
    InstallSnapshot,
    LoadedState,
    NoteCommit,
    PeerDown,
    PeerUp,
    SaveSnapshot,
    SnapshotData,
    SnapshotTaken,
    StepDone,
)
from flyq.raft.messages import (
    Append,
    AppendReply,
    SnapshotChunk,
    SnapshotReply,
)
from tests.support.raft.bench import Bench, chunk, follower, log, process_id


def test_a_snapshot_moves_the_commit_index_only_when_it_is_installed() -> None:
    """And acknowledges its own index only; the unverified tail is gone."""
    bench = Bench(boot=LoadedState(term=2, entries=log(*[1] * 9)))
    bench.receive(1, chunk(2, 5, 2, b"state"))
    assert bench.commit == 0
    assert (bench.machine.durable, bench.machine.log.last_index) == (0, 5)
    assert any(isinstance(step, InstallSnapshot) for step in bench.steps)
    bench.append(1, 2, (5, 2), 2, commit=6)
    assert bench.commit == 0
    bench.write()
    assert bench.commit == 5
    assert [s.body for s in bench.restored] == [b"state"]
    assert [reply.matched for reply in bench.take(AppendReply)][-2:] == [5, 6]


def test_a_matching_snapshot_neither_truncates_nor_verifies_later_entries() -> None:
    bench = Bench(boot=LoadedState(term=2, entries=log(*[1] * 9)))
    bench.receive(1, chunk(2, 5, 1, b"state"))
    assert bench.terms == [1] * 9
    assert (bench.commit, bench.last_reply().matched) == (5, 5)
    assert not any(isinstance(step, InstallSnapshot) for step in bench.steps)


def test_a_stale_snapshot_does_not_move_the_state_back() -> None:
    bench = follower(*[1] * 12)
    bench.append(1, 1, (12, 1), commit=10)
    bench.receive(1, chunk(1, 5, 1, b"old"))
    bench.write()
    assert (bench.commit, bench.machine.log.last_index, bench.restored) == (10, 12, [])


def test_pieces_may_come_twice_late_and_in_any_order_and_a_bad_whole_is_dropped() -> None:
    bench = Bench(boot=LoadedState(term=1))
    body = bytes(range(200))
    pieces = [chunk(1, 5, 1, body, at, 50) for at in (0, 50, 100, 150)]
    bench.receive(1, pieces[1], pieces[0], pieces[0], pieces[2], pieces[1])
    assert [reply.offset for reply in bench.take(SnapshotReply)] == [0, 50, 50, 50, 100]
    bench.receive(1, pieces[2], pieces[3])
    bench.write()
    assert bench.restored[0].body == body
    wrong = [SnapshotChunk(1, 9, 1, 100, 12345, at, 9, 5, body[at : at + 50]) for at in (0, 50)]
    bench.receive(1, *wrong)
    assert [reply.offset for reply in bench.take(SnapshotReply)][-2:] == [50, 0]
    assert bench.commit == 5


def test_another_snapshot_starts_its_own_pieces() -> None:
    bench = Bench(boot=LoadedState(term=1))
    first, second = bytes(range(100)), bytes(range(100, 200))
    bench.receive(1, chunk(1, 5, 1, first, 0, 50), chunk(1, 6, 1, second, 0, 50), chunk(1, 6, 1, second, 50))
    bench.write()
    assert [s.index for s in bench.restored] == [6]


def test_another_leader_goes_on_with_the_pieces_of_the_last_one() -> None:
    """RF9."""
    bench = Bench(boot=LoadedState(term=1))
    body = bytes(range(100))
    bench.receive(1, chunk(1, 5, 1, body, 0, 50))
    bench.receive(2, chunk(2, 5, 1, body, 0, 0))
    bench.write()
    assert [(reply.term, reply.offset) for reply in bench.take(SnapshotReply)] == [(1, 50), (2, 50)]
    bench.receive(2, chunk(2, 5, 1, body, 50))
    bench.write()
    assert bench.restored[0].body == body


def leader_with_snapshot(size: int) -> Bench:
    """A leader whose log starts behind a snapshot of 8, and a peer 1 that needs it."""
    snapshot = SnapshotData(8, 1, b"s" * size)
    bench = Bench(boot=LoadedState(term=1, snapshot=snapshot), chunk_bytes=100)
    term = bench.lead()
    bench.write()
    bench.sent.clear()
    bench.receive(1, AppendReply(term, False, 8, 0, 0, 0, bench.now, False))
    return bench


def respond(bench: Bench, offset: int) -> None:
    message = bench.take(SnapshotChunk, 1)[-1]
    bench.receive(1, SnapshotReply(message.term, message.index, message.crc, offset, message.sent_at, False))


def test_a_transfer_resumes_at_the_peers_offset() -> None:
    bench = leader_with_snapshot(300)
    assert [len(m.data) for m in bench.sent if isinstance(m, SnapshotChunk)] == [] and bench.sent
    first = [m for _, m in bench.sent if isinstance(m, SnapshotChunk)]
    assert [(m.offset, m.data) for m in first] == [(0, b"")]
    respond(bench, 200)
    piece = [m for _, m in bench.sent if isinstance(m, SnapshotChunk)]
    assert [(m.offset, len(m.data)) for m in piece] == [(200, 100)]
    bench.feed(PeerDown(1), PeerUp(1, 1, process_id(1), False))
    again = bench.take(SnapshotChunk, 1)[-1]
    assert (again.offset, len(again.data)) == (200, 100)


def test_a_chunk_is_repeated_only_when_a_later_message_arrives_without_it() -> None:
    """RF9: on a slow link, a chunk can take any time, and copies would delay everything behind them."""
    bench = leader_with_snapshot(300)
    respond(bench, 0)
    assert [len(m.data) for m in bench.take(SnapshotChunk, 1)] == [100]
    for _ in range(30):
        bench.wait(100)
        bench.accept(2, 9)
        bench.write()
    heartbeats = bench.take(SnapshotChunk, 1)
    assert [len(m.data) for m in heartbeats] == [0] * 30
    for m in heartbeats:
        bench.receive(1, SnapshotReply(m.term, m.index, m.crc, 0, m.sent_at, False))
    assert [(m.offset, len(m.data)) for m in bench.take(SnapshotChunk, 1)] == [(0, 100)]


def test_a_newer_snapshot_does_not_start_a_transfer_over() -> None:
    """RF9: a large snapshot cannot start over for ever."""
    bench = leader_with_snapshot(300)
    respond(bench, 100)
    bench.take(SnapshotChunk)
    bench.propose(1)
    bench.write()
    bench.accept(2, 10)
    bench.feed(SnapshotTaken(10, b"newer"))
    bench.write()
    assert bench.machine.snapshot is not None and bench.machine.snapshot.index == 10
    bench.wait(600)
    assert {m.index for m in bench.take(SnapshotChunk, 1)} == {8}
    bench.accept(1, 8)
    assert [m.prev_index for m in bench.take(Append, 1)] == [8], "what follows it was kept"


def test_an_own_snapshot_is_sent_only_when_it_is_durable() -> None:
    bench = Bench(tail_bytes=0)
    bench.lead()
    bench.write()
    bench.accept(2, 1)
    bench.feed(SnapshotTaken(1, b"state"))
    assert [type(s) for s in bench.steps if not isinstance(s, NoteCommit)] == [SaveSnapshot]
    assert bench.machine.snapshot is None
    bench.write()
    assert bench.machine.log.base_index == 1


def test_a_snapshot_without_room_on_the_disk_changes_nothing() -> None:
    bench = Bench(tail_bytes=0)
    bench.lead()
    bench.write()
    bench.accept(2, 1)
    bench.feed(SnapshotTaken(1, b"state"))
    step = bench.steps[-1]
    bench.feed(StepDone(step.seq, step.generation, snapshot_skipped=True))
    assert (bench.machine.snapshot, bench.machine.log.base_index) == (None, 0)
