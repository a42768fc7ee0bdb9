"""Reads the objects of a remote store as if they were a backup's files (U17). It never writes. All I/O is blocking."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from flyq.backup.directory import CHUNK_BYTES, BackupDirectory, Chunk, FileExpired, hole_chunks, leading_batches
from flyq.backup.from_store.chain import Batch, Span
from flyq.backup.from_store.topics import LOG_PREFIX, StoredLog
from flyq.backup.manifest import DataFile
from flyq.backup.storage import Storage, request_each
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptState, UnsupportedVersion
from flyq.model.remote_description import MAX_DESCRIPTION_BYTES, Description, decode_description, description_names
from flyq.model.remote_log import named_object
from flyq.records.builder import clip_hole, hole_batch
from flyq.records.header import HEADER_SIZE, BatchHeader, iter_headers, parse_header
from flyq.records.object_format import BlockEntry, DamagedObject, UnknownVersion, check_block, parse_index, read_index

SKIP_ADVICE = "; to restore without an object's records, pass --skip-object with its name"
_REMOVAL_SECONDS = 1.0
"""A broker removes several objects concurrently, so an older one can outlast a newer one by a request's duration."""


class _Index(NamedTuple):
    """It is parsed when needed, because the entries of many objects would take far more memory."""

    data: bytes
    batch_bytes: int


class StoreSource(BackupDirectory):
    """A `DataFile` is the part of an object between its offsets, after holes for any offsets before the object.

    Methods raise `FlyqError` or `OSError`. All but `logs` need an object's `span` to have been read.
    """

    def __init__(self, storage: Storage) -> None:
        super().__init__(storage)
        self._indexes: dict[str, _Index] = {}
        self._previous: dict[str, DataFile | None] = {}
        """The file that precedes each object in its partition."""
        self._last_epochs: dict[tuple[str, int], int] = {}
        """The results of `last_epoch` that are known without another download."""
        self._expired_below: dict[str, int] = {}
        """For each log in which an object has expired, the offset at which its remaining objects begin."""

    def logs(self, skipped: Collection[str]) -> list[StoredLog]:
        """List the store, and read its descriptions. `skipped` has the last parts of the names to leave out."""
        files: dict[str, dict[str, int]] = defaultdict(dict)
        for name, size in self.storage.tree("").items():
            prefix, _, last = name.rpartition("/")
            if LOG_PREFIX.fullmatch(prefix) and last not in skipped:
                files[prefix][name] = size
        logs = []

        def read(prefix: str) -> None:
            objects = {name: size for name, size in files[prefix].items() if named_object(prefix, name)}
            found = filter(None, (self._description(it) for it in description_names(prefix) if it in files[prefix]))
            log = StoredLog(prefix, objects, max(found, key=lambda it: it.order, default=None)).validated()
            if log.description or objects:
                logs.append(log)

        request_each(self.storage, files, read)
        return sorted(logs, key=lambda log: log.prefix)

    def _description(self, name: str) -> Description | None:
        """An interrupted write leaves a damaged description, beside the previous one."""
        with contextlib.suppress(FileNotFoundError, CorruptState):
            return decode_description(self.storage.read_versioned(name, MAX_DESCRIPTION_BYTES)[0], self.path_of(name))
        return None

    def span(self, name: str, size: int) -> Span:
        """Read an object's index, and return its offsets. Raises `CorruptState` if that is damaged."""
        with self._object_errors(name):
            data = read_index(lambda length, position: self.storage.read(name, length, position), size)
            self._indexes[name] = _Index(data, size - len(data))
            blocks, named = self.blocks(name), named_span(name)
            if not blocks[0].base_offset <= named.base < named.end == blocks[-1].next_offset:
                raise DamagedObject(f"it holds offsets {blocks[0].base_offset} to {blocks[-1].next_offset - 1}")
        return named._replace(base=blocks[0].base_offset)

    def blocks(self, name: str) -> list[BlockEntry]:
        return parse_index(*self._indexes[name])

    def first_header(self, name: str) -> BatchHeader:
        """The header is not verified."""
        with self._object_errors(name, SKIP_ADVICE):
            return parse_header(self.storage.read(name, HEADER_SIZE))

    def last_epoch(self, name: str, end: int) -> int:
        """Return the leader epoch of an object at the offset before `end`."""
        if (name, end) not in self._last_epochs:
            self._last_epochs[name, end] = next(self.batches(name, end - 1, end)).leader_epoch
        return self._last_epochs[name, end]

    def set_order(self, files: Sequence[DataFile]) -> None:
        """Note the files of one partition, so that reading one of them can compare it with the previous one."""
        self._previous[files[0].name] = None
        for before, after in pairwise(files):
            self._previous[after.name] = before

    def has_expired(self, name: str) -> bool:
        """Whether an earlier request has shown that retention removed this object."""
        return named_span(name).end <= self._expired_below.get(_prefix_of(name), 0)

    def batches(self, name: str, base: int, end: int) -> Iterator[Batch]:
        """Implements `Read`."""
        blocks = [block for block in self.blocks(name) if block.next_offset > base and block.base_offset < end]
        with self._object_errors(name, SKIP_ADVICE):
            found = list(_checked(blocks, lambda length, position: self.storage.read(name, length, position)))
        for block, data in found:
            for _, it in iter_headers(data):
                if it.next_offset > base and it.base_offset < end:
                    yield Batch(
                        it.base_offset, it.next_offset, it.leader_epoch, it.crc, block.is_aborted(it), it.is_hole
                    )

    def problems(self, files: Iterable[DataFile], on_progress: Callable[[int], None]) -> dict[str, str]:
        """An object that has expired is no problem, because the restore continues with the later ones."""
        found = super().problems(files, on_progress)
        return {name: message for name, message in found.items() if not self.has_expired(name)}

    def _verified_chunks(self, file: DataFile, read: Callable[[int, int], Buffer]) -> Iterator[Chunk]:
        blocks = self.blocks(file.name)
        is_first = True
        yield from hole_chunks(file.base_offset, blocks[0].base_offset)
        with self._object_errors(file.name):
            for group in _grouped(block for block in blocks if block.base_offset < file.next_offset):
                pieces = [_without_aborted(block, data) for block, data in _checked(group, read)]
                if group[-1].next_offset > file.base_offset:
                    chunk = _within(memoryview(b"".join(pieces)), group[0].base_offset, file)
                    if is_first:
                        self._check_history(file.name, parse_header(chunk.data).leader_epoch)
                    is_first = False
                    self._last_epochs[file.name, chunk.next_offset] = chunk.last_epoch
                    yield chunk

    def _check_history(self, name: str, first_epoch: int) -> None:
        """A leader epoch that decreases shows two histories where no objects overlap (I3)."""
        before = self._previous[name]
        if before is None or _prefix_of(before.name) != _prefix_of(name):
            return
        try:
            previous_epoch = self.last_epoch(before.name, before.next_offset)
        except CorruptState:  # that is a problem of the previous object, if its records are needed
            return
        if first_epoch < previous_epoch:
            raise CorruptState(
                f"{self.path_of(name)} has an older leader epoch than {before.name}, and so another history"
            )

    @contextlib.contextmanager
    def _object_errors(self, name: str, advice: str = "") -> Iterator[None]:
        try:
            if self.has_expired(name):  # even if it returns, because the scan for transactions has not seen it
                raise FileNotFoundError(name)
            yield
        except DamagedObject as error:
            raise CorruptState(f"{self.path_of(name)} is damaged: {error}{advice}") from None
        except UnknownVersion:
            raise UnsupportedVersion(f"{self.path_of(name)} has a later format; upgrade FlyQ to read it") from None
        except FileNotFoundError:
            if self.has_expired(name) or self._detect_expiry(name):
                raise FileExpired(f"{self.path_of(name)} has expired") from None
            raise CorruptState(
                f"{self.path_of(name)} is missing, although it was listed; if the store's cluster is still running, "
                "retention or a deletion may have removed it"
            ) from None

    def _detect_expiry(self, name: str) -> bool:
        """List the log of a missing object, and return whether it has later objects only. If so, remember that."""
        prefix = _prefix_of(name)
        end = named_span(name).end
        start = self._listed_start(prefix)
        if start is not None and start < end:
            time.sleep(_REMOVAL_SECONDS)
            start = self._listed_start(prefix)
        if start is None or start < end:
            return False
        self._expired_below[prefix] = max(start, self._expired_below.get(prefix, 0))
        return True

    def _listed_start(self, prefix: str) -> int | None:
        rows = (named_object(prefix, name) for name in self.storage.tree(prefix))
        return min((row.base for row in rows if row), default=None)


def named_span(name: str) -> Span:
    """Return the offsets in an object's name. Its first batch can begin earlier, with deleted records."""
    row = named_object(name.rpartition("/")[0], name)
    assert row is not None
    return Span(row.base, row.end, name)


def _prefix_of(name: str) -> str:
    return name.rpartition("/")[0]


def _grouped(blocks: Iterable[BlockEntry]) -> Iterator[list[BlockEntry]]:
    group: list[BlockEntry] = []
    for block in blocks:
        if group and block.position + block.size - group[0].position > CHUNK_BYTES:
            yield group
            group = []
        group.append(block)
    yield group


def _checked(blocks: list[BlockEntry], read: Callable[[int, int], Buffer]) -> Iterator[tuple[BlockEntry, memoryview]]:
    """Read consecutive blocks with one request."""
    start = blocks[0].position
    view = memoryview(read(blocks[-1].position + blocks[-1].size - start, start))
    for block in blocks:
        check_block(data := view[block.position - start :][: block.size], block)
        yield block, data


def _without_aborted(block: BlockEntry, data: memoryview) -> Buffer:
    """The index decides, because a gap may hold a transaction's marker. The markers stay for `PartitionCut`."""
    if not block.aborted:
        return data
    return b"".join(
        hole_batch(header.base_offset, header.last_offset, header.leader_epoch)
        if block.is_aborted(header)
        else data[position : position + header.size]
        for position, header in iter_headers(data)
    )


def _within(data: memoryview, offset: int, file: DataFile) -> Chunk:
    """Return the batches of `file`. `data` begins at `offset`."""
    if offset < file.base_offset:
        data = data[len(leading_batches(data, offset, below=file.base_offset).data) :]
        first, offset = parse_header(data), file.base_offset
        if first.base_offset < offset and not first.is_hole:
            raise DamagedObject(f"no batch begins at offset {offset}, where the previous object ends")
        if first.base_offset < offset:
            data = memoryview(clip_hole(first, offset) + data[first.size :])
    return leading_batches(data, offset, below=file.next_offset)
