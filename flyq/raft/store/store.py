"""The files in `<data>/raft` that every node has: marker, snapshot, journal and hints (RF2 to RF5).

The marker names the cluster and node that own the directory. A hint is a lower bound on the commit index.

Every call blocks and, unless it says otherwise, must run in the writer thread. After any error but `StorageFull` a
store must not be used again.
"""

from __future__ import annotations

import contextlib
import errno
import secrets
from abc import ABC, abstractmethod
from collections.abc import Iterator
from functools import partial

from flyq.host.filesystem import DISK_FULL_ERRNOS, FileSystem
from flyq.model.errors import ConfigError, CorruptState, FlyqError, ForeignFolder, ReadOnlyFolder, StorageFailed
from flyq.model.limits import MAX_CLUSTER_ID, MAX_JOURNAL_BYTES, MAX_SNAPSHOT_BYTES
from flyq.raft.hints import Hints
from flyq.raft.journal_format import RESTORE_ADVICE, SALT_SIZE, Entry, JournalHeader, scan
from flyq.raft.machine_types import AppendGroup, LoadedState, SaveSnapshot, SnapshotData, Step
from flyq.raft.snapshot_body import SnapshotBody
from flyq.raft.store.journal import Journal, RandomBytes, check_free_space, replace
from flyq.raft.store.marker import MAX_MARKER_BYTES, Marker, decode_marker, encode_marker
from flyq.raft.store.snapshot import Snapshot, decode_snapshot, encode_snapshot

STANDALONE_TERM = 1
"""The term of every entry that a standalone broker writes."""
STANDALONE_FILE = "standalone"


def mark_standalone(fs: FileSystem, data_dir: str) -> None:
    """Create the empty file that marks `data_dir` as a standalone broker's, even if `raft/` is moved or replaced.

    `check_mode` looks for the file. If the disk is full, a later start creates the file. Raises `OSError`.
    """
    path = f"{data_dir}/{STANDALONE_FILE}"
    try:
        if not fs.exists(path):
            fs.open_append(path).close()
            fs.sync_dir(data_dir)
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise


def check_mode(fs: FileSystem, data_dir: str, *, standalone: bool) -> None:
    """Refuse a standalone broker's data directory in a cluster, and the reverse. Writes nothing.

    Raises:
        ConfigError: The directory was written in the other mode.
        OSError: The directory cannot be read.
    """
    directory = f"{data_dir}/raft"
    member = fs.exists(f"{directory}/term")
    if standalone and member:
        raise ConfigError(
            f"{data_dir} belongs to a member of a cluster and cannot be started standalone; nothing was changed. "
            "Start it with the cluster's configuration, which sets cluster.brokers. `flyq admin cluster secure` "
            "writes that to DIR/ID/flyq.toml; if that command was interrupted, run it again"
        )
    if standalone:
        return
    if fs.exists(f"{data_dir}/{STANDALONE_FILE}"):
        raise ConfigError(
            f"{data_dir} belongs to a standalone broker and cannot join a cluster; nothing was changed. Start it "
            "without cluster.brokers, or convert it with `flyq admin cluster grow`; see docs/operations/scaling.md"
        )
    if not member and _looks_standalone(fs, directory):
        raise ConfigError(
            f"{data_dir} either belongs to a standalone broker and cannot join a cluster, or to a cluster member that "
            f"lost {directory}/term; nothing was changed. For a standalone broker, start it without cluster.brokers, "
            f"or convert it with `flyq admin cluster grow`. For a cluster member only: {rejoin_advice(directory)}"
        )


def rejoin_advice(directory: str) -> str:
    """How an operator replaces a cluster member's damaged Raft directory."""
    return (
        f"if all other brokers of the cluster are running with their metadata intact, move {directory} away (keep it) "
        "and start this broker again: it then copies the metadata from them. Do this on one broker at a time, and "
        "do not restore one member's directory from a backup"
    )


def _looks_standalone(fs: FileSystem, directory: str) -> bool:
    """Guess whether a directory without a term file is a standalone broker's.

    A journal that ends in a term above `STANDALONE_TERM` proves that the directory is a cluster member's.
    """
    try:
        term = _last_term(fs, f"{directory}/journal")
    except CorruptState:
        return True
    return term == STANDALONE_TERM if term else fs.exists(f"{directory}/marker") or fs.exists(f"{directory}/snapshot")


def _last_term(fs: FileSystem, path: str) -> int:
    """The term at the end of a journal; 0 if it is missing or was never appended to."""
    if not fs.exists(path):
        return 0
    scanned = scan(fs.read_bytes(path, limit=MAX_JOURNAL_BYTES), path)
    return scanned.entries[-1].term if scanned.entries else scanned.header.base_term


class RaftStore(ABC):
    """The base class of `StandaloneStore` and `MemberStore`."""

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        cluster_id: str,
        node_id: int,
        *,
        random_bytes: RandomBytes = secrets.token_bytes,
    ) -> None:
        if not 0 < len(cluster_id.encode()) <= MAX_CLUSTER_ID:
            raise ValueError(f"a cluster id must have 1 to {MAX_CLUSTER_ID} bytes; got {cluster_id!r}")
        self._fs = fs
        self._directory = directory
        self._identity = Marker(cluster_id, node_id)
        self._random_bytes = random_bytes
        self._marker_path = f"{directory}/marker"
        self._snapshot_path = f"{directory}/snapshot"
        self._journal_path = f"{directory}/journal"
        self._atomic_files = [self._marker_path, self._snapshot_path]
        self._hints = Hints(fs, f"{directory}/hints", cluster_id)
        self._journal: Journal | None = None
        self._snapshot_index = 0
        self._staged: dict[str, SnapshotData] = {}
        """Snapshots in temporary files, by path. The thread that pops a path owns its file."""

    @property
    def journal(self) -> Journal:
        """The open journal."""
        if self._journal is None:
            raise RuntimeError("the store is not loaded")
        return self._journal

    @abstractmethod
    def execute(self, step: Step) -> None:
        """Execute one step (a disk write) for Raft. Raises `StorageFull` (nothing changed) or `StorageFailed`."""

    def save_snapshot(self, index: int, term: int, body: SnapshotBody, voters: tuple[int, ...] = ()) -> None:
        """Make a snapshot durable, then compact the journal (RF5). A snapshot older than the stored one is ignored.

        Raises:
            StorageFull: Either nothing or only the snapshot was written. Repeating the call completes the work.
            StorageFailed: The error is fatal.
        """
        if index < self._snapshot_index:
            return
        with self._translate_os_errors():
            if index > self._snapshot_index and self._rename_staged(SnapshotData(index, term, body, voters)):
                self._snapshot_index = index
            if index > self._snapshot_index:
                data = encode_snapshot(Snapshot(self._identity.cluster_id, index, term, body, voters))
                check_free_space(self._fs, self._snapshot_path, sum(map(len, data)) + self.journal.size)
                replace(self._fs, self._snapshot_path, data)
                self._snapshot_index = index
            if index > self.journal.header.base_index:
                self._journal = self.journal.rewritten(index, term, self._random_bytes(SALT_SIZE))

    def stage_snapshot(self, snapshot: SnapshotData) -> None:
        """Write a snapshot to a temporary file, which `save_snapshot` then only renames. Any thread may call this.

        Raises `StorageFull`, with nothing written, or `StorageFailed`.
        """
        path = f"{self._snapshot_path}.{secrets.token_hex(4)}.tmp"
        index, term, body, voters = snapshot.index, snapshot.term, snapshot.body, snapshot.voters
        with self._translate_os_errors():
            replace(self._fs, path, encode_snapshot(Snapshot(self._identity.cluster_id, index, term, body, voters)))
        self._staged[path] = snapshot

    def discard_staged(self) -> None:
        """Remove the staged snapshots that were not saved. Any thread may call this at any time."""
        for path in list(self._staged):
            if self._staged.pop(path, None) is not None:
                with contextlib.suppress(OSError):  # the next start removes the file
                    self._fs.unlink(path)

    def _rename_staged(self, snapshot: SnapshotData) -> bool:
        """Make a staged snapshot the stored one. Return False if it must be written instead."""
        for path, staged in self._staged.copy().items():
            if staged.body is snapshot.body and staged == snapshot and self._staged.pop(path, None) is not None:
                try:
                    self._fs.rename(path, self._snapshot_path)
                except OSError as error:
                    if error.errno not in DISK_FULL_ERRNOS:
                        raise
                    self._fs.unlink(path)
                    return False
                self._fs.sync_dir(self._directory)
                return True
        return False

    def close(self) -> None:
        """Mark the journal's last write as complete (`seal`), and close the files. Raises `StorageFailed`."""
        with self._translate_os_errors():
            if self._journal is not None:
                self._journal.seal()
                self._journal.close()
            self._hints.close()

    def _has_state(self) -> bool:
        """Whether there is a snapshot or a non-empty journal. A crash during creation can leave an empty journal."""
        return self._fs.exists(self._snapshot_path) or _last_term(self._fs, self._journal_path) > 0

    def _require(self, path: str) -> None:
        if not self._fs.exists(path):
            raise CorruptState(f"{path} is missing from an initialized Raft directory; {RESTORE_ADVICE}")

    def _create_journal(self) -> None:
        self._fs.make_dirs(self._directory)
        header = JournalHeader(self._identity.cluster_id, 0, 0, self._random_bytes(SALT_SIZE))
        Journal.create(self._fs, self._journal_path, header).close()

    def _append(self, entries: tuple[Entry, ...]) -> None:
        journal = self.journal
        if entries[0].index != journal.end_index + 1:
            raise ValueError(f"entry {entries[0].index} does not follow entry {journal.end_index}")
        journal.append_group(entries)

    def _load(self, hint: int) -> tuple[SnapshotData | None, tuple[Entry, ...]]:
        """Load the snapshot and later entries, and make them durable. They must reach the committed index `hint`."""
        snapshot = self._load_snapshot()
        snapshot_index = snapshot.index if snapshot else 0
        check = partial(self._check_journal, snapshot_index, hint)
        journal, entries = Journal.open(self._fs, self._journal_path, check)
        self._journal = journal
        if snapshot is not None and journal.term_at(snapshot_index) != snapshot.term:
            self._journal = journal.rewritten(snapshot_index, snapshot.term, self._random_bytes(SALT_SIZE))
            entries = []
        self._make_durable()
        return snapshot, tuple(entry for entry in entries if entry.index > snapshot_index)

    def _check_marker(self) -> None:
        """Raise `ForeignFolder` if the directory belongs to another node or cluster."""
        marker = decode_marker(self._fs.read_bytes(self._marker_path, limit=MAX_MARKER_BYTES), self._marker_path)
        if marker != self._identity:
            raise ForeignFolder(
                f"{self._directory} belongs to node {marker.node_id} of cluster {marker.cluster_id!r}, but this is "
                f"node {self._identity.node_id} of {self._identity.cluster_id!r}; use the correct data directory"
            )

    def _check_journal(self, snapshot_index: int, hint: int, header: JournalHeader, end: int) -> None:
        """Validate the journal against the cluster id, the snapshot's index and the commit hint (RF3)."""
        if header.cluster_id != self._identity.cluster_id:
            raise ForeignFolder(
                f"{self._journal_path} belongs to cluster {header.cluster_id!r}, but this broker belongs to "
                f"{self._identity.cluster_id!r}"
            )
        if header.base_index > snapshot_index:
            problem = f"covers index {snapshot_index} only" if snapshot_index else "is missing"
            raise CorruptState(
                f"{self._snapshot_path} {problem}: the journal starts after index {header.base_index}; {RESTORE_ADVICE}"
            )
        if max(end, snapshot_index) < hint:
            raise CorruptState(
                f"{self._journal_path} ends at index {end}, but index {hint} was committed: the last entries are "
                f"lost or damaged; {RESTORE_ADVICE}"
            )

    def _load_snapshot(self) -> SnapshotData | None:
        if not self._fs.exists(self._snapshot_path):
            return None
        snapshot = decode_snapshot(
            self._fs.read_bytes(self._snapshot_path, limit=MAX_SNAPSHOT_BYTES), self._snapshot_path
        )
        if snapshot.cluster_id != self._identity.cluster_id:
            raise ForeignFolder(
                f"{self._snapshot_path} belongs to cluster {snapshot.cluster_id!r}, but this broker belongs to "
                f"{self._identity.cluster_id!r}"
            )
        self._snapshot_index = snapshot.index
        return SnapshotData(snapshot.index, snapshot.term, snapshot.body, snapshot.voters)

    def _make_durable(self) -> None:
        """Sync the loaded files (RF3a) and remove temporary ones. `Journal.open` has already synced the journal."""
        for path in self._atomic_files:
            if self._fs.exists(path):
                file = self._fs.open_append(path)
                try:
                    file.sync()
                finally:
                    file.close()
        for name in self._fs.list_dir(self._directory):
            if name.endswith(".tmp"):
                self._fs.unlink(f"{self._directory}/{name}")
        self._fs.sync_dir(self._directory)
        # Sync the parent too: an earlier run may have crashed before the Raft directory's entry in it was durable.
        self._fs.sync_dir(self._directory.rpartition("/")[0])

    @contextlib.contextmanager
    def _translate_os_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._translated(error) from error

    def _translated(self, error: OSError) -> FlyqError:
        path = error.filename or self._directory
        if error.errno in (errno.EROFS, errno.EACCES, errno.EPERM):
            return ReadOnlyFolder(f"{path} cannot be written: {error.strerror}; check its owner and mount")
        if error.errno == errno.EFBIG:
            return CorruptState(f"{path} exceeds its size limit: {error}; {RESTORE_ADVICE}")
        return StorageFailed(f"{path}: {error.strerror or error}; metadata cannot be made durable")


class StandaloneStore(RaftStore):
    """The files of a standalone broker. There is no term file, and every durable entry is committed."""

    def load(self, *, create: bool) -> LoadedState:
        """Read and validate the files, and make them durable (RF3, RF3a, RF5).

        Args:
            create: Whether an empty or half-created directory becomes a new node. Otherwise it is refused.

        Raises:
            FlyqError: `CorruptState`, `ForeignFolder`, `ReadOnlyFolder`, `StorageFull` or `StorageFailed`.
        """
        with self._translate_os_errors():
            if not self._fs.exists(self._marker_path) and not self._has_state():
                if not create:
                    raise CorruptState(
                        f"{self._directory} is empty although this broker has run before. If it is a member of a "
                        f"cluster, start it with the cluster's configuration; otherwise {RESTORE_ADVICE}"
                    )
                self._create_journal()
                replace(self._fs, self._marker_path, encode_marker(self._identity))
            self._require(self._marker_path)
            self._require(self._journal_path)
            self._check_marker()
            hint = self._hints.load()
            snapshot, entries = self._load(hint)
            if self.journal.end_term > STANDALONE_TERM:
                raise ForeignFolder(
                    f"{self._directory} belongs to a member of a cluster and cannot be started standalone"
                )
            if hint != self.journal.end_index:
                self._hints.replace(self.journal.end_index)
            return LoadedState(snapshot=snapshot, entries=entries, commit=self.journal.end_index)

    def execute(self, step: Step) -> None:
        """See `RaftStore.execute`. Only appends and snapshots are stored."""
        try:
            match step:
                case AppendGroup():
                    self._append(step.entries)
                    self._hints.note(step.entries[-1].index)
                case SaveSnapshot():
                    self.save_snapshot(step.snapshot.index, step.snapshot.term, step.snapshot.body)
                case _:
                    raise ValueError(f"a standalone broker cannot store {step}")
        except OSError as error:
            raise self._translated(error) from error
