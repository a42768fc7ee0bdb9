"""Tracks broker incarnations, clean shutdowns and possible data loss (B1, B3, B4).

An incarnation is one run of a broker. The `incarnation` file holds the current incarnation number and the machine's
boot id. A clean shutdown writes the same values to the `clean-shutdown` file.

Startup first stores which partitions may have lost data (`lossy`), so that a second crash cannot erase that fact. It
then stores the new incarnation, which invalidates `clean-shutdown`. It removes `clean-shutdown` last, so that if the
start fails on a full disk, the next start still sees the clean shutdown.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable, Collection

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.model.ids import PartitionId
from flyq.storage.datadir.markers import DAMAGED_FILE, LOSSY_FILE, UNFLUSHED_FILE, Marker
from flyq.storage.datadir.peer_digests import PEER_DIGESTS_FILE
from flyq.storage.files.checked_file import read_checked, write_checked

INCARNATION_FILE = "incarnation"
CLEAN_FILE = "clean-shutdown"
_KIND = b"FQLF"


MAX_TRIED_INCARNATIONS = 1000
"""The most incarnations kept in `Incarnation.tried`. If older ones are dropped, the controller may treat a valid data
directory as replaced, but it never treats an outdated directory as valid."""


class Incarnation(msgspec.Struct, frozen=True):
    """An incarnation's number and nonce, and the identity of the boot and mount in which it ran.

    After a power failure, `boot` stays empty until the logs are recovered.

    `tried` lists the incarnations, as (number, nonce), that the controller may have on record for this broker: the last
    one whose registration was confirmed, and all later ones. If the controller's record is not among them, the data
    directory was replaced or restored from a backup (B1).

    `updates_digests` is missing after a run of 0.4.0 or earlier, which leaves `peer-digests` outdated (F8).
    """

    incarnation: int = 0
    boot: str = ""
    nonce: bytes = b""
    tried: tuple[tuple[int, bytes], ...] = ()
    updates_digests: bool = False


def _read_incarnation(fs: FileSystem, path: str) -> Incarnation:
    try:
        return msgspec.convert(read_checked(fs, path, _KIND), Incarnation, builtin_types=(bytes,))
    except FileNotFoundError:
        return Incarnation()


def _write_incarnation(fs: FileSystem, path: str, incarnation: Incarnation) -> None:
    write_checked(fs, path, _KIND, msgspec.to_builtins(incarnation, builtin_types=(bytes,)))


def ended_in_power_failure(fs: FileSystem, data_dir: str) -> bool:
    """Return whether the files show that the last incarnation ran in another boot or mount, and did not shut down."""
    try:
        last, clean = (_read_incarnation(fs, f"{data_dir}/{name}") for name in (INCARNATION_FILE, CLEAN_FILE))
    except (CorruptState, msgspec.ValidationError):
        return False
    return last != clean and last.boot != fs.boot_identity(data_dir)


def mark_restored(fs: FileSystem, data_dir: str) -> bool:
    """If a restored directory is a copy of a running broker, make all its replicas unclean (M1) and return True.

    A copy made after a clean shutdown is complete unless a later incarnation has registered, which M1 detects.
    """
    last, clean = Incarnation(), None
    with contextlib.suppress(CorruptState, msgspec.ValidationError):
        last = _read_incarnation(fs, f"{data_dir}/{INCARNATION_FILE}")
        clean = _read_incarnation(fs, f"{data_dir}/{CLEAN_FILE}")
    if last == clean:
        return False
    # No registration has these nonces. The numbers remain, for the check that the metadata is not older (B1).
    tried = tuple((number, bytes(len(nonce))) for number, nonce in last.tried)
    _write_incarnation(fs, f"{data_dir}/{INCARNATION_FILE}", msgspec.structs.replace(last, boot="", tried=tried))
    return True


class IncarnationTracker:
    """The current incarnation. Not thread-safe: `LogManager` serializes calls. Methods raise `OSError`."""

    def __init__(
        self,
        fs: FileSystem,
        data_dir: str,
        all_partitions: Collection[PartitionId],
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        """Determine whether the previous incarnation may have lost data (B3), and start a new one."""
        self._fs = fs
        self._random_bytes = random_bytes
        self._data_dir = data_dir
        self._boot = fs.boot_identity(data_dir)
        self.notes: list[str] = []
        """Warnings about damaged files."""
        previous, last_clean = self._read(INCARNATION_FILE), self._read(CLEAN_FILE)
        self.previous = previous.incarnation
        self.was_clean = previous.incarnation > 0 and last_clean == previous
        # A marker is a file that lists partitions: those with unflushed appends, possible data loss or a corrupt log.
        self.unflushed = Marker(fs, data_dir, UNFLUSHED_FILE, all_partitions)
        self.lossy = Marker(fs, data_dir, LOSSY_FILE, all_partitions)
        self.damaged = Marker(fs, data_dir, DAMAGED_FILE, all_partitions)
        for marker in (self.unflushed, self.lossy, self.damaged):
            if marker.damaged:
                self.notes.append(f"{marker.path} is damaged: every partition is treated as listed in it")
        # Within one boot and mount, unflushed writes survive a process crash in the page cache.
        self.power_failed = bool(all_partitions) and not self.was_clean and previous.boot != self._boot
        """Whether the logs may have lost unflushed writes, and have not been recovered since."""
        self.lossy.add(self.unflushed.partitions if self.power_failed else ())
        if previous.incarnation and not previous.updates_digests:
            fs.unlink(f"{data_dir}/{PEER_DIGESTS_FILE}")
        self._current = previous
        self.raise_incarnation(0)
        self._remove_clean_file()

    @property
    def incarnation(self) -> int:
        """The current incarnation number."""
        return self._current.incarnation

    @property
    def nonce(self) -> bytes:
        """Distinguishes this incarnation from another with the same number, as after a restore from backup."""
        return self._current.nonce

    @property
    def tried(self) -> tuple[tuple[int, bytes], ...]:
        """The incarnations that the broker lists when it registers with the controller (B1)."""
        return self._current.tried

    def raise_incarnation(self, above: int) -> int:
        """Store and return an incarnation number greater than `above` and all earlier ones, with a new nonce (B1)."""
        number = max(self._current.incarnation, above) + 1
        nonce = self._random_bytes(16)
        tried = (*self._current.tried, (number, nonce))[-MAX_TRIED_INCARNATIONS:]
        boot = "" if self.power_failed else self._boot
        self._replace(Incarnation(number, boot, nonce, tried, updates_digests=True))
        return number

    def mark_recovered(self) -> None:
        """Record that the logs are recovered, so that a power failure no longer explains an invalid tail (S4)."""
        if self.power_failed:
            self._replace(msgspec.structs.replace(self._current, boot=self._boot))
            self.power_failed = False

    def mark_registered(self) -> None:
        """Record that this incarnation is registered, and drop the earlier ones, which can no longer register."""
        self._replace(msgspec.structs.replace(self._current, tried=((self.incarnation, self.nonce),)))

    def record_clean_shutdown(self) -> None:
        """Record a clean shutdown. This must be the last write, after every log is flushed and closed (B4)."""
        self._write(CLEAN_FILE, self._current)

    def _replace(self, incarnation: Incarnation) -> None:
        self._write(INCARNATION_FILE, incarnation)
        self._current = incarnation

    def _remove_clean_file(self) -> None:
        self._fs.unlink(f"{self._data_dir}/{CLEAN_FILE}")
        self._fs.sync_dir(self._data_dir)

    def _write(self, name: str, incarnation: Incarnation) -> None:
        _write_incarnation(self._fs, f"{self._data_dir}/{name}", incarnation)

    def _read(self, name: str) -> Incarnation:
        """Read an incarnation file. A damaged file counts as missing, which implies an unclean shutdown."""
        path = f"{self._data_dir}/{name}"
        try:
            return _read_incarnation(self._fs, path)
        except (CorruptState, msgspec.ValidationError):
            self.notes.append(f"{path} is damaged and was ignored: the last shutdown is treated as a machine crash")
            return Incarnation()
