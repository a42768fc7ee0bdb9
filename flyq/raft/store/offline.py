"""Read and convert the Raft files of a stopped node (RF21). Every function can be repeated after a crash."""

from __future__ import annotations

from flyq.host.filesystem import FileSystem, write_durably
from flyq.model.limits import MAX_JOURNAL_BYTES, MAX_SNAPSHOT_BYTES
from flyq.raft.journal_format import KIND_COMMAND, Entry, scan
from flyq.raft.store.marker import Marker, encode_marker
from flyq.raft.store.member_store import COPIED_FILE, MemberStore
from flyq.raft.store.snapshot import Snapshot, decode_snapshot
from flyq.raft.store.store import STANDALONE_FILE, STANDALONE_TERM, StandaloneStore
from flyq.raft.store.term_file import TermVote, decode_term, encode_term


def is_full_member(fs: FileSystem, directory: str) -> bool:
    """Whether the node has its marker file. Without it, the node must catch up before it may vote (RF18)."""
    return fs.exists(f"{directory}/marker")


def read_log(fs: FileSystem, directory: str) -> tuple[Snapshot | None, list[Entry]]:
    """Return the snapshot and the commands after it, without writing. Raises `CorruptState` or `OSError`."""
    snapshot, entries = None, []
    if fs.exists(path := f"{directory}/snapshot"):
        snapshot = decode_snapshot(fs.read_bytes(path, limit=MAX_SNAPSHOT_BYTES), path)
    if fs.exists(path := f"{directory}/journal"):
        entries = scan(fs.read_bytes(path, limit=MAX_JOURNAL_BYTES), path).entries
    snapshot_index = snapshot.index if snapshot else 0
    return snapshot, [entry for entry in entries if entry.index > snapshot_index and entry.kind == KIND_COMMAND]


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
    """Record that the directory is an unused copy made by `copy_member`, so the node has not voted yet (RF22).

    `COPIED_FILE` is a copy of the term file. The directory counts as unused while the two files are equal.
    """
    write_durably(fs, f"{directory}/{COPIED_FILE}", fs.read_bytes(f"{directory}/term"))


def copy_member(fs: FileSystem, source: str, owner: Marker, target: str, node_id: int) -> None:
    """Give the new voter `node_id` the log, term and vote of the cluster's only voter so far.

    `source` is that voter's Raft directory, on which `recover` must have run. `owner` is its cluster id and node id.
    """
    fs.make_dirs(target)
    for name in ("snapshot", "journal", "hints"):
        if fs.exists(f"{source}/{name}"):
            write_durably(fs, f"{target}/{name}", fs.read_bytes(f"{source}/{name}"))
    term = decode_term(fs.read_bytes(f"{source}/term"), f"{source}/term", *owner)
    write_durably(fs, f"{target}/term", encode_term(owner.cluster_id, node_id, term))
    write_durably(fs, f"{target}/marker", encode_marker(Marker(owner.cluster_id, node_id)))
