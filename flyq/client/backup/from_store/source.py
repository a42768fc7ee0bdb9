"""Reads the objects of a remote store as if they were a backup's files (U17). It never writes. All I/O is blocking."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from flyq.client.backup.directory import CHUNK_BYTES, BackupDirectory, Chunk, leading_batches
from flyq.client.backup.from_store.chain import Batch, Span
from flyq.client.backup.from_store.topics import LOG_PREFIX, StoredLog
from flyq.client.backup.manifest import DataFile
from flyq.client.backup.storage import Storage, request_each
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptState, UnsupportedVersion
from flyq.model.limits import MAX_HOLE_OFFSETS
from flyq.model.remote_description import MAX_DESCRIPTION_BYTES, Description, decode_description, description_names
from flyq.model.remote_log import named_object
from flyq.records.builder import clip_hole, hole_batch
from flyq.records.header import HEADER_SIZE, BatchHeader, iter_headers, parse_header
from flyq.records.object_format import BlockEntry, DamagedObject, UnknownVersion, check_block, parse_index, read_index

SKIP_ADVICE = "; to restore without an object's records, pass --skip-object with its name"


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
        self._epochs: dict[str, tuple[int, int]] = {}
        """The first and the last leader epoch of each file that was read."""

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
        return parse_header(self.storage.read(name, HEADER_SIZE))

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
        """Also report a leader epoch that decreases, which shows two histories where no objects overlap (I3)."""
        files = list(files)
        found = super().problems(files, on_progress)
        for before, after in pairwise(file.name for file in files if file.name not in found):
            if _partition_of(before) == _partition_of(after) and self._epochs[after][0] < self._epochs[before][1]:
                found[after] = f"{self.path_of(after)} has an older leader epoch than {before}, and so another history"
        return found

    def _verified_chunks(self, file: DataFile, read: Callable[[int, int], Buffer]) -> Iterator[Chunk]:
        blocks, first_epoch = self.blocks(file.name), None
        for base in range(file.base_offset, blocks[0].base_offset, MAX_HOLE_OFFSETS):
            end = min(base + MAX_HOLE_OFFSETS, blocks[0].base_offset)
            yield Chunk(memoryview(hole_batch(base, end - 1, 0)), end, 0)
        with self._object_errors(file.name):
            for group in _grouped(block for block in blocks if block.base_offset < file.next_offset):
                pieces = [_without_aborted(block, data) for block, data in _checked(group, read)]
                if group[-1].next_offset > file.base_offset:
                    chunk = _within(memoryview(b"".join(pieces)), group[0].base_offset, file)
                    first_epoch = parse_header(chunk.data).leader_epoch if first_epoch is None else first_epoch
                    self._epochs[file.name] = first_epoch, chunk.last_epoch
                    yield chunk

    @contextlib.contextmanager
    def _object_errors(self, name: str, advice: str = "") -> Iterator[None]:
        try:
            yield
        except DamagedObject as error:
            raise CorruptState(f"{self.path_of(name)} is damaged: {error}{advice}") from None
        except UnknownVersion:
            raise UnsupportedVersion(f"{self.path_of(name)} has a later format; upgrade FlyQ to read it") from None
        except FileNotFoundError:
            raise CorruptState(f"{self.path_of(name)} is missing") from None


def named_span(name: str) -> Span:
    """Return the offsets in an object's name. Its first batch can begin earlier, with deleted records."""
    row = named_object(name.rpartition("/")[0], name)
    assert row is not None
    return Span(row.base, row.end, name)


def _partition_of(name: str) -> str:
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
