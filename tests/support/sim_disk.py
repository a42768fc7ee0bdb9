"""The state of a simulated disk. Every file and directory has a live version and a durable version.

The model guarantees no more than the contract in `flyq.host.filesystem`:
- A file has durable bytes and an ordered list of changes since the last sync. A power failure keeps a prefix of those
  changes and may tear the next append at any byte. It may leave zeros, zeroed sectors or garbage in place of unsynced
  bytes, because a filesystem may extend a file before writing its data.
- A directory has durable entries, and changes to entries wait in one shared journal. A power failure keeps a prefix
  of each directory's changes. A rename between two directories is atomic, as on any journaling filesystem.
- Synced data never changes by itself. After a failed sync, the unsynced bytes are lost although still readable: a
  later sync of the file succeeds and writes zeros in their place. This is why S3 forbids retrying a sync.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Literal, NamedTuple, TypeAlias

SECTOR = 512

Fate: TypeAlias = Literal["random", "lose", "keep"]
"""How much unsynced state survives a power failure: a random part, none or all."""


class Append(NamedTuple):
    """Unsynced bytes at the end of a file."""

    data: bytes


class Cut(NamedTuple):
    """Unsynced truncation."""

    size: int


class FileNode:
    """A simulated file.

    Invariant: applying `pending` to `durable` gives the length of `live`, and the same bytes unless a sync has failed.
    """

    def __init__(self) -> None:
        self.live = bytearray()
        self.durable = bytearray()
        self.pending: list[Append | Cut] = []
        self.map_sizes: list[int] = []

    def append(self, data: bytes) -> None:
        self.live += data
        self.pending.append(Append(data))

    def truncate(self, size: int) -> None:
        if size < len(self.live):
            del self.live[size:]
        else:
            self.live += bytes(size - len(self.live))
        self.pending.append(Cut(size))

    def sync(self) -> None:
        for change in self.pending:
            _apply(self.durable, change)
        self.pending.clear()

    def fail_sync(self) -> None:
        """Lose the unsynced bytes: they never reach the disk, although readers still see them."""
        self.pending = [Append(bytes(len(c.data))) if isinstance(c, Append) else c for c in self.pending]

    def overwrite(self, at: int, data: bytes) -> None:
        """Corrupt bytes both on the disk and in the page cache."""
        _patch(self.live, 0, at, data)
        _patch(self.durable, 0, at, data)
        end = len(self.durable)
        for i, change in enumerate(self.pending):
            if isinstance(change, Cut):
                end = change.size
                continue
            unsynced = bytearray(change.data)
            _patch(unsynced, end, at, data)
            self.pending[i] = Append(bytes(unsynced))
            end += len(unsynced)

    def after_power_cut(self, rng: random.Random, fate: Fate) -> bytearray:
        """Return the file's contents after a power failure."""
        found = bytearray(self.durable)
        if fate == "lose" or not self.pending:
            return found
        kept = len(self.pending)
        if fate == "random":
            kept = rng.choice((0, kept, rng.randint(0, kept)))
        for change in self.pending[:kept]:
            _apply(found, change)
        if kept < len(self.pending):
            self._tear(rng, found, self.pending[kept:])
        if fate == "random" and len(found) > len(self.durable) and rng.random() < 0.15:
            _zero_a_sector(rng, found, len(self.durable))
        return found

    @staticmethod
    def _tear(rng: random.Random, found: bytearray, lost: list[Append | Cut]) -> None:
        """Keep a prefix of the first lost append, sometimes followed by zeros or garbage in place of the lost bytes."""
        first = lost[0]
        if isinstance(first, Cut):
            return
        cut = rng.randint(0, len(first.data))
        if rng.random() < 0.3:
            cut -= (len(found) + cut) % SECTOR
        cut = max(cut, 0)
        found += first.data[:cut]
        rest = -cut
        for change in lost:
            if isinstance(change, Cut):
                break
            rest += len(change.data)
        chance = rng.random()
        if chance < 0.25:
            found += bytes(rng.randint(0, rest))
        elif chance < 0.3:
            found += rng.randbytes(rng.randint(0, min(rest, 4096)))


class DirNode:
    """A simulated directory."""

    def __init__(self) -> None:
        self.live: dict[str, Node] = {}
        self.durable: dict[str, Node] = {}


Node: TypeAlias = FileNode | DirNode


class NameChange(NamedTuple):
    """An atomic change to one or two directory entries, each (directory, name, new node or None to remove it)."""

    names: tuple[tuple[DirNode, str, Node | None], ...]

    def directories(self) -> set[int]:
        """Return the `id` of each affected directory."""
        return {id(directory) for directory, _, _ in self.names}


class SimDisk:
    """The root directory and the unsynced changes to directory entries. Handles and faults are modelled elsewhere."""

    def __init__(self) -> None:
        self.root = DirNode()
        self.journal: list[NameChange] = []

    def change(self, *names: tuple[DirNode, str, Node | None]) -> None:
        """Make a name change visible; `sync_dir` makes it durable."""
        for directory, name, node in names:
            _set(directory.live, name, node)
        self.journal.append(NameChange(names))

    def sync_dir(self, directory: DirNode) -> None:
        """Make the directory's entries durable, along with the earlier changes that they depend on."""
        needed = {id(directory)}
        chosen: list[NameChange] = []
        for change in reversed(self.journal):
            if change.directories() & needed:
                needed |= change.directories()
                chosen.append(change)
        for change in reversed(chosen):
            self._settle(change)
        done = {id(change) for change in chosen}
        self.journal = [change for change in self.journal if id(change) not in done]

    def sync_all(self) -> None:
        """Make all files and directories durable."""
        for change in self.journal:
            self._settle(change)
        self.journal.clear()
        for _, file in self.files():
            file.sync()

    def files(self) -> Iterator[tuple[str, FileNode]]:
        """Yield (path, file) for each visible file, in path order."""
        yield from _walk("", self.root)

    def used(self) -> int:
        """Return the total size of the visible files."""
        return sum(len(file.live) for _, file in self.files())

    def power_cut(self, rng: random.Random, fate: Fate) -> None:
        """Discard unsynced state according to `fate`."""
        luck = {"lose": 0.0, "keep": 1.0}.get(fate, rng.choice((0.0, 0.5, 0.8, 0.95, 1.0)))
        stopped: set[int] = set()
        for change in self.journal:
            directories = change.directories()
            if directories & stopped or rng.random() >= luck:
                stopped |= directories
            else:
                self._settle(change)
        self.journal.clear()
        _come_back(self.root, rng, fate)

    @staticmethod
    def _settle(change: NameChange) -> None:
        for directory, name, node in change.names:
            _set(directory.durable, name, node)


def _set(names: dict[str, Node], name: str, node: Node | None) -> None:
    if node is None:
        names.pop(name, None)
    else:
        names[name] = node


def _apply(found: bytearray, change: Append | Cut) -> None:
    if isinstance(change, Append):
        found += change.data
    elif change.size <= len(found):
        del found[change.size :]
    else:
        found += bytes(change.size - len(found))


def _patch(target: bytearray, start: int, at: int, data: bytes) -> None:
    """Write the part of `data` that overlaps `target`. In the file, `target` begins at `start` and `data` at `at`."""
    low, high = max(at, start), min(at + len(data), start + len(target))
    if low < high:
        target[low - start : high - start] = data[low - at : high - at]


def _zero_a_sector(rng: random.Random, found: bytearray, start: int) -> None:
    """Zero an unsynced sector, as if the disk had written later sectors but not this one."""
    at = rng.randrange(start, len(found))
    end = min(len(found), at - at % SECTOR + SECTOR)
    found[at:end] = bytes(end - at)


def _walk(path: str, directory: DirNode) -> Iterator[tuple[str, FileNode]]:
    for name in sorted(directory.live):
        node = directory.live[name]
        if isinstance(node, FileNode):
            yield f"{path}/{name}", node
        else:
            yield from _walk(f"{path}/{name}", node)


def _come_back(directory: DirNode, rng: random.Random, fate: Fate) -> None:
    directory.live = dict(directory.durable)
    for name in sorted(directory.live):
        node = directory.live[name]
        if isinstance(node, DirNode):
            _come_back(node, rng, fate)
            continue
        found = bytearray(node.after_power_cut(rng, fate))
        node.live, node.durable = found, bytearray(found)
        node.pending.clear()
        node.map_sizes.clear()
