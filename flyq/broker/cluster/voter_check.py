"""Refuse a list of founders that was edited by hand: majorities of two different lists need not overlap (RF21)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from flyq.host.filesystem import FileSystem
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import MetadataMachine
from flyq.model.errors import ConfigError, CorruptState, StorageFull
from flyq.raft.store.offline import describe, is_full_member, read_log
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.datadir.voters import VoterSet, read_voters, write_voters

ACCEPT_VOTERS_FILE = "accept-voters"
"""Created by an operator to confirm `cluster.brokers` for a directory that has no `voters` file."""


class VoterCheck:
    """Compares the founders from `cluster.brokers` with the data directory's `voters` file.

    If that file is missing, the list is compared with the brokers that are registered in the metadata.
    """

    def __init__(self, fs: FileSystem, data_dir: str, cluster_id: str, broker_id: int, voters: Iterable[int]) -> None:
        self._fs, self._data_dir, self._cluster_id, self._broker_id = fs, data_dir, cluster_id, broker_id
        self._voters = tuple(sorted(voters))
        self._accept_path = f"{data_dir}/{ACCEPT_VOTERS_FILE}"
        self._stored = False
        self.confirmed = False
        """Whether the list is trusted. Until then, pass each new metadata image to `check_image`."""

    def check_directory(self) -> None:
        """Raise `ConfigError` if the directory has other founders. Call this before Raft starts. Blocks."""
        fs, raft_dir = self._fs, f"{self._data_dir}/raft"
        with translate_os_errors("reading the voter set", self._data_dir):
            stored = read_voters(fs, self._data_dir)
            if stored is not None and stored.voters != self._voters:
                raise self._error(f"{self._data_dir} belongs to a cluster founded by {list(stored.voters)}")
            self._stored = stored is not None
            self.confirmed = self._stored or fs.exists(self._accept_path)
            if self.confirmed or self._broker_id not in self._voters or not is_full_member(fs, raft_dir):
                return
            try:
                image = stored_image(fs, raft_dir, self._cluster_id)
            except CorruptState:
                return  # Raft reports the corruption when it starts, and says how to repair it
        self.check_image(image)
        # If two or more listed founders have never registered, the list may have been extended by hand.
        if 0 < len(image.brokers) <= len(self._voters) - 2:
            raise self._mismatch_error(image)
        self.confirmed = True

    def check_image(self, image: MetadataImage) -> None:
        """Raise `ConfigError` if the list is still in doubt and lacks a registered founder."""
        # The brokers in `roster.added` joined as observers, so the list need not name them.
        if not self.confirmed and image.brokers.keys() - image.roster.added - set(self._voters):
            raise self._mismatch_error(image)

    def store(self) -> None:
        """Write the `voters` file if it is missing. On a full disk, a later start writes it. Blocks."""
        with contextlib.suppress(StorageFull), translate_os_errors("storing the voter set", self._data_dir):
            if not self._stored:
                write_voters(self._fs, self._data_dir, VoterSet(self._voters))
                self._fs.unlink(self._accept_path)
                self._stored = self.confirmed = True

    def _mismatch_error(self, image: MetadataImage) -> ConfigError:
        return self._error(
            f"the brokers registered in the metadata are {sorted(image.brokers)}",
            f". Only if the cluster has always run with this list, create {self._accept_path} and start again",
        )

    def _error(self, conflict: str, advice: str = "") -> ConfigError:
        return ConfigError(
            f"cluster.brokers names the founding brokers {list(self._voters)}, but {conflict}. Editing the list can "
            f"lose data: restore it, and use `flyq admin brokers add` and `flyq admin raft voters set`{advice}"
        )


def stored_image(fs: FileSystem, raft_dir: str, cluster_id: str) -> MetadataImage:
    """Return the metadata that results from a stopped node's whole Raft log, including uncommitted entries."""
    snapshot, entries = read_log(fs, raft_dir)
    machine = MetadataMachine(cluster_id)
    if snapshot is not None:
        machine.restore(snapshot.body[:], snapshot.index)
    for entry in entries:
        machine.apply(entry.index, entry.command)
    return machine.image


def stored_voters(fs: FileSystem, data_dir: str, image: MetadataImage) -> tuple[int, ...]:
    """Return the sorted voters according to a stopped broker's directory. `image` is its `stored_image`."""
    founders = read_voters(fs, data_dir)
    voters = describe(fs, f"{data_dir}/raft", image.cluster_id).voters or (founders and founders.voters)
    return tuple(sorted(voters or image.brokers.keys() - image.roster.added))
