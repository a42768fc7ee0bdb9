"""Read and convert the Raft files of a stopped node (RF21, V9). Every function can be repeated after a crash."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple

from flyq.host.filesystem import FileSystem, write_durably
from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_JOURNAL_BYTES, MAX_SNAPSHOT_BYTES
from flyq.raft.core.raft_log import RaftLog
from flyq.raft.hints import Hints
from flyq.raft.journal_format import KIND_COMMAND, KIND_VOTERS, Entry, scan
from flyq.raft.machine_types import SKIPPED_TERMS, AppendGroup, SetMemberMarker, StoreRecovery, StoreTerm
from flyq.raft.store.member_store import COPIED_FILE, SUPERSEDED_FILE, MemberStore
from flyq.raft.store.snapshot import Snapshot, decode_snapshot
from flyq.raft.store.store import STANDALONE_FILE, STANDALONE_TERM, StandaloneStore
from flyq.raft.store.term_file import TermVote, encode_term
from flyq.raft.voter_set import encode_voters


class StoredLog(NamedTuple):
    """A stopped node's log. `voters` is empty while they are the founders, and `commit` is a lower bound."""

    voters: tuple[int, ...]
    last_index: int
    last_term: int
    commit: int
    full_member: bool
    superseded: bool


def is_full_member(fs: FileSystem, directory: str) -> bool:
    """Whether the node has its marker file. Without it, the node must catch up before it may vote (RF18)."""
    return fs.exists(f"{directory}/marker")


def read_log(fs: FileSystem, directory: str) -> tuple[Snapshot | None, list[Entry]]:
    """Return the snapshot and the commands after it, without writing. Raises `CorruptState` or `OSError`."""
    snapshot, entries = _read_entries(fs, directory)
    return snapshot, [entry for entry in entries if entry.kind == KIND_COMMAND]


def _read_entries(fs: FileSystem, directory: str) -> tuple[Snapshot | None, list[Entry]]:
    snapshot, entries = None, []
    if fs.exists(path := f"{directory}/snapshot"):
        snapshot = decode_snapshot(fs.read_bytes(path, limit=MAX_SNAPSHOT_BYTES), path)
    if fs.exists(path := f"{directory}/journal"):
        entries = scan(fs.read_bytes(path, limit=MAX_JOURNAL_BYTES), path).entries
    if snapshot is None:
        return None, entries
    if any(entry.index == snapshot.index and entry.term != snapshot.term for entry in entries):
        return snapshot, []  # a crash interrupted the snapshot's installation (RF3)
    return snapshot, [entry for entry in entries if entry.index > snapshot.index]


def describe(fs: FileSystem, directory: str, cluster_id: str) -> StoredLog:
    """Summarize the log, without writing. Raises `CorruptState` or `OSError`."""
    snapshot, entries = _read_entries(fs, directory)
    base = snapshot or Snapshot(cluster_id, 0, 0, b"")
    log = RaftLog(base.index, base.term, entries, base.voters)
    commit = max(base.index, min(Hints(fs, f"{directory}/hints", cluster_id).load(), log.last_index))
    superseded = fs.exists(f"{directory}/{SUPERSEDED_FILE}")
    return StoredLog(log.voters, log.last_index, log.last_term, commit, is_full_member(fs, directory), superseded)


def force_sole_voter(
    fs: FileSystem,
    directory: str,
    cluster_id: str,
    node_id: int,
    *,
    now_ms: int,
    raise_format: Callable[[], None],
    commands: Sequence[bytes] = (),
) -> None:
    """Make the node the only voter, so that it commits its whole log. Entries that it lacks are lost (V9).

    Args:
        now_ms: The wall-clock time. Of two independent recoveries, the later one supersedes the other.
        raise_format: See `MemberStore`.
        commands: Commands to append with the voter entry.

    Raises:
        InvalidRequest: The log is empty or superseded. Nothing was changed.
        FlyqError: The errors of `MemberStore.load_member`.
    """
    stored = describe(fs, directory, cluster_id)
    if stored.superseded:
        raise InvalidRequest(
            f"{directory} is superseded: the cluster has continued without it. Recover from another broker or, only "
            f"if all others are lost, remove {directory}/{SUPERSEDED_FILE} first"
        )
    if not stored.last_index:
        raise InvalidRequest(f"{directory} holds no metadata; recover from another broker")
    store = MemberStore(fs, directory, cluster_id, node_id, has_peers=False, raise_format=raise_format)
    loaded = store.load_member()
    term, first = loaded.term + SKIPPED_TERMS, store.journal.end_index + 1
    # The voter entry is last, so that a torn write cannot leave a sole voter without the commands.
    contents = [*((KIND_COMMAND, command) for command in commands), (KIND_VOTERS, encode_voters([node_id]))]
    entries = tuple(Entry(index, term, *content) for index, content in enumerate(contents, first))
    try:
        # The id is first, so that the old cluster never sees these entries. Its low bits tell simultaneous ones apart.
        store.execute(StoreRecovery(0, 0, max(now_ms, (loaded.recovery >> 16) + 1) << 16 | node_id & 0xFFFF))
        store.execute(StoreTerm(0, 0, term, node_id))
        store.execute(AppendGroup(0, 0, entries))
        store.execute(SetMemberMarker(0, 0, True))
    finally:
        store.close()


def set_aside(fs: FileSystem, directory: str) -> str:
    """Rename a Raft directory so that its node rejoins with an empty one. Returns the new path; raises `OSError`."""
    target = next(path for number in itertools.count(1) if not fs.exists(path := f"{directory}.old.{number}"))
    fs.rename(directory, target)
    fs.sync_dir(directory.rpartition("/")[0])
    return target


def log_end(fs: FileSystem, directory: str) -> tuple[int, int]:
    """Return the term and index of a full member's last entry, without writing. Raises `CorruptState` or `OSError`."""
    path = f"{directory}/journal"
    ends = [(e.term, e.index) for e in scan(fs.read_bytes(path, limit=MAX_JOURNAL_BYTES), path).entries[-1:]]
    if fs.exists(path := f"{directory}/snapshot"):
        snapshot = decode_snapshot(fs.read_bytes(path, limit=MAX_SNAPSHOT_BYTES), path)
        ends.append((snapshot.term, snapshot.index))
    return max(ends, default=(0, 0))


def recover(fs: FileSystem, directory: str, cluster_id: str, node_id: int) -> None:
    """Validate the files and make them durable, in the same way as when the node starts (RF3, RF3a)."""
    if fs.exists(f"{directory}/term"):
        member = MemberStore(fs, directory, cluster_id, node_id)
        member.load_member()
        member.close()
    else:
        standalone = StandaloneStore(fs, directory, cluster_id, node_id)
        standalone.load(create=False)
        standalone.close()


def append_as_sole_voter(
    fs: FileSystem, directory: str, cluster_id: str, node_id: int, commands: Sequence[bytes]
) -> None:
    """Append commands, which the node commits when it starts. Raises the errors of `MemberStore.load_member`.

    The node must be alone in its cluster: no other log can then have different entries with the same index and term.
    """
    store: MemberStore | StandaloneStore
    if fs.exists(f"{directory}/term"):
        store = MemberStore(fs, directory, cluster_id, node_id, has_peers=False)
        term = store.load_member().term
    else:
        store = StandaloneStore(fs, directory, cluster_id, node_id)
        store.load(create=False)
        term = STANDALONE_TERM
    numbered = enumerate(commands, store.journal.end_index + 1)
    try:
        store.execute(AppendGroup(0, 0, tuple(Entry(at, term, KIND_COMMAND, command) for at, command in numbered)))
    finally:
        store.close()


def make_member(fs: FileSystem, data_dir: str, cluster_id: str, node_id: int) -> None:
    """Turn a standalone broker's directory into a cluster member's."""
    if not fs.exists(path := f"{data_dir}/raft/term"):
        write_durably(fs, path, encode_term(cluster_id, node_id, TermVote(STANDALONE_TERM, node_id)))
    fs.unlink(f"{data_dir}/{STANDALONE_FILE}")
    fs.sync_dir(data_dir)


def require_rejoin(fs: FileSystem, directory: str) -> None:
    """Remove a node's marker file, so that it rejoins and does not vote until it has caught up (RF18)."""
    if fs.exists(directory):
        fs.unlink(f"{directory}/marker")
        fs.sync_dir(directory)


def mark_copied(fs: FileSystem, directory: str) -> None:
    """Record that the directory is an unused copy from an older `cluster grow`, so the node has not voted yet (RF22).

    `COPIED_FILE` is a copy of the term file. The directory counts as unused while the two files are equal.
    """
    write_durably(fs, f"{directory}/{COPIED_FILE}", fs.read_bytes(f"{directory}/term"))
