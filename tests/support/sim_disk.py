"""What a simulated disk remembers: every file and folder twice, as the running system sees it and as a power cut
would find it.

Model (the contract in `filesystem`, and nothing kinder):
- a file holds its durable bytes and the changes since the last sync, in order; a power cut keeps a prefix of those
  changes, may tear the next append at any byte, and may leave zeros, zeroed sectors or garbage where unsynced bytes
  were (a filesystem may grow a file before its data arrives);
- a folder holds its durable names; name changes wait in one journal; a power cut keeps, for each folder, a prefix of
  its changes. A rename between two folders is one step: both names change or neither does (any journaling
  filesystem);
- what was synced never changes by itself. After a failed sync the unsynced bytes count as lost although they can
  still be read: a later sync of that file succeeds and puts zeros in their place (why S3 forbids the retry).
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Literal, NamedTuple, TypeAlias

SECTOR = 512

Fate: TypeAlias = Literal["random", "lose", "keep"]
"""What a power cut does with unsynced state: chance decides, all of it is lost, or all of it had reached the disk."""


class Append(NamedTuple):
    """Unsynced bytes at the end of a file."""

    data: bytes


class Cut(NamedTuple):
    """Unsynced truncation."""

    size: int


class FileNode:
    """One file. Invariant: `durable` with all of `pending` applied has the length of `live`, and the same bytes
    as long as no sync has failed."""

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
        """The unsynced bytes will never reach the disk, though readers still see them."""
        self.pending = [Append(bytes(len(c.data))) if isinstance(c, Append) else c for c in self.pending]

    def overwrite(self, at: int, data: bytes) -> None:
        """Damage: change bytes under everybody's feet, on the disk and in the cache."""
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
        """What the disk holds when the machine comes back."""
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
        """Keep part of the first lost change, and perhaps the length of it and of what follows."""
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
    """One folder."""

    def __init__(self) -> None:
        self.live: dict[str, Node] = {}
        self.durable: dict[str, Node] = {}


Node: TypeAlias = FileNode | DirNode


class NameChange(NamedTuple):
    """One step in the name space: (folder, name, what the name now means), for one or two names."""

    names: tuple[tuple[DirNode, str, Node | None], ...]

    def folders(self) -> set[int]:
        """Identities of the folders that are touched."""
        return {id(folder) for folder, _, _ in self.names}


class SimDisk:
    """The root folder and the name changes that are not durable yet. Knows nothing of paths, handles or faults."""

    def __init__(self) -> None:
        self.root = DirNode()
        self.journal: list[NameChange] = []

    def change(self, *names: tuple[DirNode, str, Node | None]) -> None:
        """Make a name change visible; `sync_dir` makes it durable."""
        for folder, name, node in names:
            _set(folder.live, name, node)
        self.journal.append(NameChange(names))

    def sync_dir(self, folder: DirNode) -> None:
        """The folder's names are durable, with everything that had to come before."""
        needed = {id(folder)}
        chosen: list[NameChange] = []
        for change in reversed(self.journal):
            if change.folders() & needed:
                needed |= change.folders()
                chosen.append(change)
        for change in reversed(chosen):
            self._settle(change)
        done = {id(change) for change in chosen}
        self.journal = [change for change in self.journal if id(change) not in done]

    def sync_all(self) -> None:
        """Everything is durable."""
        for change in self.journal:
            self._settle(change)
        self.journal.clear()
        for _, file in self.files():
            file.sync()

    def files(self) -> Iterator[tuple[str, FileNode]]:
        """(path, file) of all visible files, in order of their paths."""
        yield from _walk("", self.root)

    def used(self) -> int:
        """Bytes of all visible files."""
        return sum(len(file.live) for _, file in self.files())

    def power_cut(self, rng: random.Random, fate: Fate) -> None:
        """Forget what was not durable, as far as `fate` says."""
        luck = {"lose": 0.0, "keep": 1.0}.get(fate, rng.choice((0.0, 0.5, 0.8, 0.95, 1.0)))
        stopped: set[int] = set()
        for change in self.journal:
            folders = change.folders()
            if folders & stopped or rng.random() >= luck:
                stopped |= folders
            else:
                self._settle(change)
        self.journal.clear()
        _come_back(self.root, rng, fate)

    @staticmethod
    def _settle(change: NameChange) -> None:
        for folder, name, node in change.names:
            _set(folder.durable, name, node)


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
    """Overwrite what lies within `target`, which stands at `start` of its file."""
    low, high = max(at, start), min(at + len(data), start + len(target))
    if low < high:
        target[low - start : high - start] = data[low - at : high - at]


def _zero_a_sector(rng: random.Random, found: bytearray, start: int) -> None:
    """A page of the unsynced part was not written although a later one was."""
    at = rng.randrange(start, len(found))
    end = min(len(found), at - at % SECTOR + SECTOR)
    found[at:end] = bytes(end - at)


def _walk(path: str, folder: DirNode) -> Iterator[tuple[str, FileNode]]:
    for name in sorted(folder.live):
        node = folder.live[name]
        if isinstance(node, FileNode):
            yield f"{path}/{name}", node
        else:
            yield from _walk(f"{path}/{name}", node)


def _come_back(folder: DirNode, rng: random.Random, fate: Fate) -> None:
    folder.live = dict(folder.durable)
    for name in sorted(folder.live):
        node = folder.live[name]
        if isinstance(node, DirNode):
            _come_back(node, rng, fate)
            continue
        found = bytearray(node.after_power_cut(rng, fate))
        node.live, node.durable = found, bytearray(found)
        node.pending.clear()
        node.map_sizes.clear()
