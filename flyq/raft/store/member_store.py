"""Execute a cluster member's Raft steps on its files (RF2 to RF5, RF18).

    <data>/raft/marker  term  snapshot  journal  hints  copied  history  superseded

A step is one disk write that the Raft machine requests. `MemberStore` extends `RaftStore` with a term file and with
truncation of the journal (the Raft log). The marker file shows that the node is a full member. Without the marker,
whatever other files exist, the node must rejoin: it must catch up from its peers before it votes. The threading and
error rules of `flyq.raft.store.store` apply.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable, Iterator

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, InvalidRequest, StorageFull
from flyq.raft.journal_format import KIND_VOTERS, RESTORE_ADVICE
from flyq.raft.machine_types import (
    AppendGroup,
    InstallSnapshot,
    LoadedState,
    MarkSuperseded,
    NoteCommit,
    SaveSnapshot,
    SetMemberMarker,
    Step,
    StoreRecovery,
    StoreTerm,
    Truncate,
)
from flyq.raft.store.history import HISTORY_BYTES, decode_history, encode_history
from flyq.raft.store.journal import RandomBytes, check_free_space, replace
from flyq.raft.store.marker import encode_marker
from flyq.raft.store.store import RaftStore, rejoin_advice
from flyq.raft.store.term_file import MAX_TERM_FILE_BYTES, TermVote, decode_term, encode_term

ACCEPT_LOSS_FILE = "rejoin.accept-loss"
"""Created by an operator to let a rejoin finish without the unreachable peers (docs/runbook.md, no-controller).
The operator thereby accepts losing the entries that only those peers have. The next start deletes the file."""
COPIED_FILE = "copied"
"""A copy of the term file, made by `cluster grow`. While the two files are equal, the node has not voted (RF22)."""
SUPERSEDED_FILE = "superseded"
"""Says why this log is not the cluster's. The node does not start while the file exists (V8, V9)."""


class MemberStore(RaftStore):
    """A cluster member's files. Call `initialise` once for a new cluster, and `load_member` at every start.

    `raise_format` must make older releases refuse the data directory. It is called before a voter entry is stored,
    which they would drop as a torn write (V11).
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        cluster_id: str,
        node_id: int,
        *,
        random_bytes: RandomBytes = secrets.token_bytes,
        has_peers: bool = True,
        raise_format: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(fs, directory, cluster_id, node_id, random_bytes=random_bytes)
        self._term_path = f"{directory}/term"
        self._copied_path = f"{directory}/{COPIED_FILE}"
        self._history_path = f"{directory}/history"
        self._superseded_path = f"{directory}/{SUPERSEDED_FILE}"
        self._atomic_files += [self._term_path, self._history_path]
        self._raise_format = raise_format
        self._has_peers = has_peers

    # -- start ------------------------------------------------------------------------------------------------

    def initialise(self) -> None:
        """Create the directory of a new cluster's node for `cluster init`, writing the marker last.

        Raises `InvalidRequest` if the directory already has a marker or Raft state.
        """
        with self._translate_os_errors():
            if self._fs.exists(self._marker_path):
                raise InvalidRequest(f"{self._directory} already belongs to a cluster; nothing was changed")
            if self._has_state():
                raise InvalidRequest(f"{self._directory} already contains Raft state; nothing was changed")
            self._create_missing_files()
            replace(self._fs, self._marker_path, encode_marker(self._identity))
            self._fs.sync_dir(self._directory.rpartition("/")[0])

    def load_member(self) -> LoadedState:
        """Read and validate the files, and make them durable (RF3, RF3a).

        Without a marker, any existing state is still loaded, but the node must rejoin.

        Raises:
            FlyqError: `CorruptState`, `ForeignFolder`, `ReadOnlyFolder`, `StorageFull` or `StorageFailed`.
        """
        with self._with_rejoin_advice(), self._translate_os_errors():
            if self._fs.exists(self._superseded_path):
                raise self._superseded(self._fs.read_bytes(self._superseded_path).decode(errors="replace"))
            full_member = self._fs.exists(self._marker_path)
            loss_accepted = self._consume_accept_loss_file()
            if full_member:
                self._check_marker()
                self._require(self._journal_path)
                self._require(self._term_path)
            else:
                self._create_missing_files()
            state = self._load_term()
            # The hint is a lower bound on the commit index, used to detect a truncated journal.
            # A rejoining node ignores its hint, because it is allowed to lack committed entries.
            hint = self._hints.load() if full_member else 0
            snapshot, entries = self._load(hint)
            self._hints.replace(hint)
            # A new node has not voted since `cluster init` or `cluster grow` wrote its files. It may still have to
            # rejoin (RF22), so the accept-loss file applies to it too.
            is_new_node = full_member and (state.term == 0 or self._is_unused_copy())
            loss_accepted &= is_new_node or not full_member
            return LoadedState(
                state.term,
                state.vote,
                snapshot,
                entries,
                hint,
                full_member,
                loss_accepted,
                is_new_node,
                self._load_recovery(),
            )

    def _load_recovery(self) -> int:
        path = self._history_path
        return decode_history(self._fs.read_bytes(path, limit=HISTORY_BYTES), path) if self._fs.exists(path) else 0

    def _superseded(self, reason: str) -> CorruptState:
        return CorruptState(f"{self._directory} is superseded: {reason}")

    def _is_unused_copy(self) -> bool:
        fs = self._fs
        return fs.exists(self._copied_path) and fs.read_bytes(self._copied_path) == fs.read_bytes(self._term_path)

    def _consume_accept_loss_file(self) -> bool:
        """Remove the accept-loss file and return whether it existed. Removal keeps it from affecting a later rejoin."""
        path = f"{self._directory}/{ACCEPT_LOSS_FILE}"
        if not self._fs.exists(path):
            return False
        self._fs.unlink(path)
        self._fs.sync_dir(self._directory)
        return True

    def _create_missing_files(self) -> None:
        if not self._fs.exists(self._journal_path):
            self._create_journal()
        if not self._fs.exists(self._term_path):
            self._write_term(TermVote())

    def _load_term(self) -> TermVote:
        data = self._fs.read_bytes(self._term_path, limit=MAX_TERM_FILE_BYTES)
        return decode_term(data, self._term_path, *self._identity)

    # -- steps ------------------------------------------------------------------------------------------------

    def execute(self, step: Step) -> None:
        """Execute one step. Every step except `NoteCommit` is durable when this returns.

        Raises:
            StorageFull: The node's state is unchanged. Retry this step before any other; only `SaveSnapshot` may be
                skipped instead.
            StorageFailed: The error is fatal (RF2).
            CorruptState: The step is `MarkSuperseded`.
        """
        with self._with_rejoin_advice(), self._translate_os_errors():
            match step:
                case AppendGroup():
                    if any(entry.kind == KIND_VOTERS for entry in step.entries):
                        self._prepare_for_voters()
                    self._append(step.entries)
                case Truncate():
                    self.journal.truncate_from(step.index)
                case StoreTerm():
                    self._write_term(TermVote(step.term, step.vote))
                case InstallSnapshot() | SaveSnapshot():
                    snapshot = step.snapshot
                    if snapshot.voters:
                        self._prepare_for_voters()
                    self.save_snapshot(snapshot.index, snapshot.term, snapshot.body, snapshot.voters)
                case SetMemberMarker():
                    self._set_marker(step.full_member)
                case NoteCommit():
                    self._hints.note(min(step.commit, self.journal.end_index))
                case StoreRecovery():
                    self._write_history(step.recovery)
                case MarkSuperseded():
                    with contextlib.suppress(StorageFull):  # the node must stop even so
                        replace(self._fs, self._superseded_path, step.reason.encode())
                        # Older releases ignore the file, and a sole founder may now start without its journal.
                        self._raise_format()
                    raise self._superseded(step.reason)

    def _prepare_for_voters(self) -> None:
        if not self._fs.exists(self._history_path):
            self._write_history(0)

    def _write_history(self, recovery: int) -> None:
        self._raise_format()
        replace(self._fs, self._history_path, encode_history(recovery))

    def _write_term(self, state: TermVote) -> None:
        data = encode_term(*self._identity, state)
        check_free_space(self._fs, self._term_path, len(data))
        replace(self._fs, self._term_path, data)

    def _set_marker(self, full_member: bool) -> None:
        if full_member:
            data = encode_marker(self._identity)
            check_free_space(self._fs, self._marker_path, len(data))
            replace(self._fs, self._marker_path, data)
        else:
            self._fs.unlink(self._marker_path)
            self._fs.sync_dir(self._directory)

    @contextlib.contextmanager
    def _with_rejoin_advice(self) -> Iterator[None]:
        """If the node has peers, make `CorruptState` errors recommend a rejoin instead of restoring a backup."""
        try:
            yield
        except CorruptState as error:
            advice = rejoin_advice(self._directory)
            if self._fs.exists(self._history_path):  # the damaged files say who the voters are
                advice += f". If this is the only broker, {RESTORE_ADVICE}"
            elif not self._has_peers:
                raise
            raise CorruptState(error.message.replace(RESTORE_ADVICE, advice)) from error
