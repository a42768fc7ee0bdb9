"""Reads the batches of remote logs from cached blocks. It runs on the event loop, and never waits (U10).

A method that lacks a block returns its `Download`. When that ends, the caller repeats the call with current metadata,
so that an object which retention has removed meanwhile is not mistaken for a lost one.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Iterator
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, TypeVar

import msgspec

from flyq.host.filesystem import Buffer
from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import CorruptLog, NotAvailable
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB, MIB
from flyq.model.remote_log import RemoteLog, RemoteObject, object_name
from flyq.records.object_format import BlockEntry, DamagedObject, UnknownVersion, check_block, parse_index
from flyq.remote.block import Block
from flyq.remote.cache import Download, DownloadCache
from flyq.remote.marker import check_marker

_log = logging.getLogger("flyq.remote")

T = TypeVar("T")

CACHE_BYTES = 64 * MIB
INDEX_CACHE_BYTES = 16 * MIB
"""Indexes have their own cache, where blocks cannot evict them. It fits about 2,000."""
MAX_BLOCKS_AHEAD = 16
_OVERHEAD_BYTES = 8 * KIB
"""Added to the size of each cached part. A parsed index takes about that much."""
_MAX_CURSORS = 8192


class Source(NamedTuple):
    """A partition's remote log in one version of the metadata."""

    image: MetadataImage
    partition: PartitionId
    log: RemoteLog


class Damage(NamedTuple):
    """Offsets [first, end) of a partition that cannot be read, because their object is missing or damaged."""

    partition: PartitionId
    first: int
    end: int
    message: str


class _Object(NamedTuple):
    """What a download needs. It has no image, which the cache would keep in memory."""

    store_id: str
    partition: PartitionId
    partition_name: str
    prefix: str
    row: RemoteObject


class _Cursor(msgspec.Struct, gc=False):
    """Where a read ended: at `position` of the block `key`. Its reader has `depth` blocks read ahead."""

    key: Hashable
    position: int
    depth: int
    at_end: bool


class RemoteReader:
    """The caches of one broker. Methods raise `CorruptLog`, with the details "offset", "next" and "remote"."""

    def __init__(self, store: ObjectStore, cache_bytes: int = CACHE_BYTES) -> None:
        self.store = store
        self.blocks: DownloadCache[Block] = DownloadCache(cache_bytes)
        self._indexes: DownloadCache[list[BlockEntry]] = DownloadCache(INDEX_CACHE_BYTES)
        self._cursors: OrderedDict[tuple[str, int], _Cursor] = OrderedDict()
        """By prefix, and the offset that the reader will request next."""
        self._lacked: OrderedDict[tuple[str, int], Download[Any]] = OrderedDict()
        """By prefix and offset, what the latest read there lacked."""
        self._damage: dict[tuple[_Object, int], tuple[Damage, BlockEntry | None]] = {}
        """By object and position."""

    def close(self) -> None:
        """Cancel the downloads, and close the store."""
        self.blocks.close()
        self._indexes.close()
        self.store.close()

    def read(self, source: Source, offset: int, max_bytes: int, end: int) -> tuple[Block, Buffer, int] | Download[Any]:
        """Like `Log.read`, within one block. Return that block, the batches, and the offset after them."""
        prefix = source.log.prefix
        cursor = self._cursors.get((prefix, offset))
        was_cached = cursor is not None and cursor.at_end and self.blocks.release(cursor.key)
        found = self._entry_at(source, offset)
        if isinstance(found, Download):
            return self._lack(prefix, offset, found)
        download = self.blocks.get(*self._block_request(*found))
        block = download.value
        if cursor is not None and cursor.at_end:
            # Only a reader that has to wait gets more, so a slow one does not fill the cache.
            depth = cursor.depth if block is not None else min(max(4, 2 * cursor.depth), MAX_BLOCKS_AHEAD)
            cursor.key, cursor.position, cursor.depth, cursor.at_end = download.key, 0, depth * was_cached, False
            for ahead in islice(self._entries_from(source, found[1].next_offset), cursor.depth):
                if self.blocks.read_ahead(*self._block_request(*ahead)) is None:
                    break
        if block is None:
            return self._lack(prefix, offset, _unless_damaged(download))
        self._lacked.pop((prefix, offset), None)
        position = cursor.position if cursor is not None and cursor.key == download.key else block.position_of(offset)
        data, next_offset = block.read(position, max_bytes, end)
        if not len(data):
            return block, data, offset
        at_end = next_offset == block.entry.next_offset
        self._cursors[prefix, next_offset] = _Cursor(
            download.key, position + len(data), cursor.depth if cursor else 0, at_end
        )
        if len(self._cursors) > _MAX_CURSORS:
            self._cursors.popitem(last=False)
        return block, data, next_offset

    def _lack(self, prefix: str, offset: int, download: Download[Any]) -> Download[Any]:
        if (earlier := self._lacked.pop((prefix, offset), None)) is not None:
            download.follow(earlier)
        self._lacked[prefix, offset] = download
        if len(self._lacked) > _MAX_CURSORS:
            self._lacked.popitem(last=False)
        return download

    def continued_locally(self, log: RemoteLog, offset: int) -> None:
        """Release the last block of a reader that has reached the local log."""
        if (cursor := self._cursors.pop((log.prefix, offset), None)) is not None:
            self.blocks.release(cursor.key)

    def block_at(self, source: Source, offset: int) -> Block | Download[Any]:
        """Return the block that contains `offset`, for a single use."""
        found = self._entry_at(source, offset)
        return found if isinstance(found, Download) else self._use(self.blocks, self._block_request(*found))

    def block_since(self, source: Source, timestamp_ms: int, offset: int, end: int) -> Block | Download[Any] | None:
        """Like `block_at`, for the first block within the offsets [offset, end) that reaches a timestamp."""
        for row in source.log.objects(offset, timestamp=timestamp_ms):
            if row.base >= end:
                break
            item = _object(source, row)
            index = self._use(self._indexes, self._index_request(item))
            if isinstance(index, Download):
                return index
            for entry in index:
                if entry.next_offset > offset and entry.base_offset < end and entry.max_timestamp >= timestamp_ms:
                    return self._use(self.blocks, self._block_request(item, entry))
        return None

    def damage(self, image: MetadataImage) -> list[Damage]:
        """Return the damage that reads have found, and download it again, so that a repair is noticed."""
        for (item, position), (damage, entry) in list(self._damage.items()):
            log = image.remote_log(item.partition)
            if log is None or log.prefix != item.prefix or log.start >= damage.end:
                del self._damage[item, position]
            elif entry is None:
                self._indexes.get(*self._index_request(item))
            else:
                self.blocks.get(*self._block_request(item, entry))
        return [damage for damage, _ in self._damage.values()]

    def damaged_rows(self, prefix: str) -> list[RemoteObject]:
        """Return the rows of the objects below `prefix` in which reads have found damage."""
        return [item.row for item, _ in self._damage if item.prefix == prefix]

    def forget_damage(self, prefix: str, row: RemoteObject) -> None:
        """Note that an object has been found intact."""
        for item, position in list(self._damage):
            if (item.prefix, item.row) == (prefix, row):
                del self._damage[item, position]

    def _entry_at(self, source: Source, offset: int) -> tuple[_Object, BlockEntry] | Download[Any]:
        row = source.log.object_at(offset)
        assert row is not None
        item = _object(source, row)
        index = self._use(self._indexes, self._index_request(item))
        return index if isinstance(index, Download) else (item, next(it for it in index if it.next_offset > offset))

    def _entries_from(self, source: Source, offset: int) -> Iterator[tuple[_Object, BlockEntry]]:
        """Yield the blocks from `offset` on whose index is cached, and request the next index."""
        for row in source.log.objects(offset):
            if row.missing:
                return
            item = _object(source, row)
            index = self._indexes.read_ahead(*self._index_request(item))
            if index is None or index.value is None:
                return
            yield from ((item, entry) for entry in index.value if entry.next_offset > offset)

    @staticmethod
    def _use(cache: DownloadCache[T], request: tuple[Hashable, int, Callable[[], Awaitable[T]]]) -> T | Download[T]:
        download = cache.get(*request)
        if (value := download.value) is None:
            return _unless_damaged(download)
        cache.release(download.key)
        return value

    def _index_request(self, item: _Object) -> tuple[Hashable, int, Callable[[], Awaitable[list[BlockEntry]]]]:
        load = partial(self._load, item, None, checked_index)
        return (item.prefix, item.row.token), item.row.index_size + _OVERHEAD_BYTES, load

    def _block_request(self, item: _Object, entry: BlockEntry) -> tuple[Hashable, int, Callable[[], Awaitable[Block]]]:
        load = partial(self._load, item, entry, lambda data, _: _checked_block(data, entry))
        return (item.prefix, item.row.token, entry.position), entry.size + _OVERHEAD_BYTES, load

    async def _load(self, item: _Object, entry: BlockEntry | None, parse: Callable[[Buffer, RemoteObject], T]) -> T:
        """Download and verify a block, or the index if `entry` is None."""
        row, name = item.row, object_name(item.prefix, item.row)
        position, length = (entry.position, entry.size) if entry else (row.size, row.index_size)
        try:
            try:
                data = await self.store.get(name, position, length)
            except FileNotFoundError:
                await check_marker(self.store, item.store_id)
                raise DamagedObject("it is missing") from None
            result = parse(data, row)
        except (StoreUnavailable, UnknownVersion) as error:
            raise NotAvailable(f"cannot read {item.partition_name} from the remote store: {error}") from None
        except DamagedObject as error:
            first, end = (max(entry.base_offset, row.base), entry.next_offset) if entry else (row.base, row.end)
            failure = _corrupt(item.partition_name, first, end, f"are in {self.store.url}/{name}, but {error}")
            if (item, position) not in self._damage:
                _log.error("%s", failure.message, extra={"fields": {"event": "remote_object_damaged"}})
            self._damage[item, position] = Damage(item.partition, first, end, failure.message), entry
            raise failure from None
        self._damage.pop((item, position), None)
        return result


def _object(source: Source, row: RemoteObject) -> _Object:
    name = source.image.partition_name(source.partition)
    if row.missing:
        raise _corrupt(name, row.base, row.end, "are in objects that a forced recovery has lost track of")
    return _Object(source.image.remote.store_id, source.partition, name, source.log.prefix, row)


def _corrupt(partition_name: str, first: int, end: int, fault: str) -> CorruptLog:
    return CorruptLog(
        f"offsets {first} to {end - 1} of {partition_name} {fault}; restore the object, or delete these records",
        {"offset": first, "next": end, "remote": True},
    )


def _unless_damaged(download: Download[T]) -> Download[T]:
    if download.error is not None and not download.error.retriable:
        raise download.error.with_traceback(None)
    return download


def checked_index(data: Buffer, row: RemoteObject) -> list[BlockEntry]:
    """Like `parse_index`, but also require the offsets of `row`."""
    index = parse_index(data, row.size)
    if index[0].base_offset > row.base or index[-1].next_offset != row.end:
        raise DamagedObject(f"it holds offsets {index[0].base_offset} to {index[-1].next_offset - 1}")
    return index


def _checked_block(data: Buffer, entry: BlockEntry) -> Block:
    check_block(data, entry)
    return Block(entry, memoryview(data))
