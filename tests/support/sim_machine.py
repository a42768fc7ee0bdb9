"""The machine under the simulated filesystem: one disk, one process, and the faults that tests ask for."""

from __future__ import annotations

import errno
import os
import random
import threading
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, TypeVar

from tests.support.sim_disk import DirNode, Fate, FileNode, Node, SimDisk

T = TypeVar("T")

LOG_LENGTH = 1000
"""Operations that are remembered for a failing test's message."""


class SimulatedCrash(BaseException):
    """The machine stopped here. Not an `Exception`: no handler of the code under test may swallow it."""


class MappedFileTruncated(AssertionError):
    """The code cut a file that somebody has mapped: a read of that map would kill a real process."""


class Operation(NamedTuple):
    """One mutating operation, counted from 1 over the life of the disk."""

    number: int
    kind: str
    path: str


class _Fault(NamedTuple):
    """What fails, once."""

    kind: str
    path: str
    error: int


class SimMachine:
    """The disk, the process and the faults. Deterministic by `seed` while one thread uses it; safe with several."""

    def __init__(self, seed: int = 0, *, cold_chance: float = 0.0) -> None:
        self.life = 0
        self.read_only = False
        self.cold_chance = cold_chance
        self.counts: Counter[str] = Counter()
        self.log: deque[Operation] = deque(maxlen=LOG_LENGTH)
        self.on_operation: Callable[[str, str], None] | None = None
        """Called with (kind, path) before each operation, in its thread; may block or raise."""
        self._rng = random.Random(seed)
        self._disk = SimDisk()
        self._lock = threading.RLock()
        self._operations = 0
        self._crash_operation: int | None = None
        self._dead = False
        self._boots = 1
        self._faults: list[tuple[int, _Fault]] = []
        self._capacity: int | None = None
        self._locks: dict[int, object] = {}

    # -- the faults ---------------------------------------------------------------------------------------

    @property
    def operations(self) -> int:
        """Mutating operations so far."""
        return self._operations

    def crash(self, fate: Fate = "random") -> None:
        """Power cut, and the machine is back up."""
        with self._lock:
            self._disk.power_cut(self._rng, fate)
            self._boots += 1
            self._restart()

    def kill(self) -> None:
        """The process died (kill -9) and another one starts; the page cache has everything."""
        with self._lock:
            for _, file in self._disk.files():
                file.map_sizes.clear()
            self._restart()

    def crash_at(self, n: int | None) -> None:
        """Stop within the n-th mutating operation from now (1 = the next one); None disarms."""
        self._crash_operation = None if n is None else self._operations + n

    def fail(self, kind: str, nth: int = 1, error: int = errno.EIO, path: str = "") -> None:
        """The `nth` operation of `kind` from now on a path that holds `path` fails once with `error`. Kinds: append,
        truncate, sync, create, mkdir, rename, unlink, sync_dir, sync_all, read, open, map, list."""
        self._faults.append((nth, _Fault(kind, path, error)))

    def limit_space(self, free: int | None) -> None:
        """So many bytes are free from now on; None lifts the limit."""
        self._capacity = None if free is None else self._disk.used() + free

    def heal(self) -> None:
        """No armed crash, no failing operation, no limit from now on."""
        self._crash_operation = None
        self._faults.clear()
        self._capacity = None

    def overwrite(self, path: str, at: int, data: bytes) -> None:
        """Damage a file where it lies."""
        self.file(path).overwrite(at, data)

    def flip_bit(self, path: str, at: int | None = None) -> int:
        """Flip one bit of byte `at` (or of any one); returns where."""
        node = self.file(path)
        at = self._rng.randrange(len(node.live)) if at is None else at
        node.overwrite(at, bytes([node.live[at] ^ 1 << self._rng.randrange(8)]))
        return at

    def unsynced(self, path: str) -> int:
        """Changes of a file that a power cut may undo."""
        return len(self.file(path).pending)

    def all_files(self) -> dict[str, bytes]:
        """Every visible file and its bytes."""
        return {path: bytes(node.live) for path, node in self._disk.files()}

    def _restart(self) -> None:
        self.life += 1
        self._dead = False
        self._crash_operation = None
        self._locks.clear()
        self._faults.clear()

    # -- the gate that every operation passes ---------------------------------------------------------------

    def check_alive(self) -> None:
        """Nothing happens on a machine that has stopped."""
        if self._dead:
            raise SimulatedCrash("the machine has stopped")

    def read_step(self, kind: str, path: str) -> None:
        """Count a reading operation; raise its fault, if one is due."""
        if self.on_operation is not None:
            self.on_operation(kind, path)
        with self._lock:
            self.check_alive()
            self.counts[kind] += 1
            self._raise_due_fault(kind, path)

    def step(
        self,
        kind: str,
        path: str,
        effect: Callable[[], T],
        partial: Callable[[random.Random], object] | None = None,
        *,
        partial_on_error: bool = False,
    ) -> T:
        """Do a mutating operation, unless a fault or the armed crash comes first. `partial` is half the effect."""
        if self.on_operation is not None:
            self.on_operation(kind, path)
        with self._lock:
            self.check_alive()
            if self.read_only:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
            self.counts[kind] += 1
            self._operations += 1
            self.log.append(Operation(self._operations, kind, path))
            try:
                self._raise_due_fault(kind, path)
            except OSError:
                if partial_on_error and partial is not None:
                    partial(self._rng)
                raise
            if self._operations == self._crash_operation:
                self._stop(effect, partial)
                raise SimulatedCrash(f"stopped in operation {self._operations}: {kind} {path}")
            return effect()

    def _stop(self, effect: Callable[[], object], partial: Callable[[random.Random], object] | None) -> None:
        self._dead = True
        chance = self._rng.randrange(3)
        with suppress(OSError):
            if chance == 0:
                effect()
            elif chance == 1 and partial is not None:
                partial(self._rng)

    def _raise_due_fault(self, kind: str, path: str) -> None:
        for at, (left, fault) in enumerate(self._faults):
            if fault.kind != kind or fault.path not in path:
                continue
            if left > 1:
                self._faults[at] = (left - 1, fault)
                continue
            del self._faults[at]
            raise OSError(fault.error, os.strerror(fault.error), path)

    def is_cold(self) -> bool:
        """Did the page cache drop what is asked for? Chance decides."""
        return self.cold_chance > 0 and self._rng.random() < self.cold_chance

    def room(self, wanted: int) -> int:
        """How many of `wanted` bytes fit on the disk."""
        if self._capacity is None:
            return wanted
        return max(0, min(wanted, self._capacity - self._disk.used()))

    # -- paths ------------------------------------------------------------------------------------------------

    def node(self, path: str) -> Node:
        """The file or folder at `path`; OSError as the system would."""
        self.check_alive()
        node: Node = self._disk.root
        for part in split_path(path):
            if not isinstance(node, DirNode):
                raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
            found = node.live.get(part)
            if found is None:
                raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            node = found
        return node

    def folder(self, path: str) -> DirNode:
        """The folder at `path`."""
        node = self.node(path)
        if isinstance(node, FileNode):
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return node

    def file(self, path: str) -> FileNode:
        """The file at `path`."""
        node = self.node(path)
        if isinstance(node, DirNode):
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return node

    def parent(self, path: str) -> tuple[DirNode, str]:
        """The folder that holds (or would hold) `path`, and the name in it."""
        parts = split_path(path)
        if not parts:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), path)
        return self.folder("/".join(parts[:-1])), parts[-1]


def split_path(path: str) -> list[str]:
    """Names of a path from the root on."""
    return [part for part in path.split("/") if part and part != "."]
