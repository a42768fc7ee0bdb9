"""Remote logs that tests build directly, in a store that they can stall or break."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable

from flyq.host.filesystem import Buffer
from flyq.records.builder import build_batch
from flyq.records.header import TRANSACTIONAL, parse_header, seal, stamp
from flyq.records.message import Message
from flyq.records.object_format import EncodedObject, ObjectWriter


def stored_batch(offset: int, records: int = 1, *, epoch: int = 0, size: int = 10, producer: int = -1) -> bytes:
    """Return a batch whose timestamp is its offset. With a `producer`, it is transactional."""
    batch = build_batch([Message(b"%0*d" % (size, offset + n)) for n in range(records)], now_ms=offset)
    if producer >= 0:
        fields = {"attributes": TRANSACTIONAL, "producer_id": producer, "producer_epoch": 0, "base_sequence": 0}
        seal(batch, parse_header(batch)._replace(**fields), 0)
    stamp(batch, 0, offset, epoch)
    return bytes(batch)


def encoded(reads: Iterable[bytes], block_bytes: int) -> EncodedObject:
    """Build an object in which the transactions of odd producer ids are aborted."""
    writer = ObjectWriter(block_bytes)
    for data in reads:
        writer.add(data, lambda header: header.producer_id % 2 == 1)
    return writer.finish()


class MemoryBackend:
    """Implements `Backend`. Downloads wait while `running` is clear, and then raise `error` if it is set.

    Like some stores, it answers a range beyond an object's end with the whole object. Downloads of the names in
    `unreadable` fail until they are uploaded again.
    """

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.running = asyncio.Event()
        self.running.set()
        self.error: OSError | None = None
        self.unreadable: set[str] = set()
        self.sized: list[str] = []
        self.gets: list[tuple[str, int]] = []

    async def put(self, name: str, data: Buffer) -> None:
        self.objects[name] = bytes(data)
        self.unreadable.discard(name)

    async def replace(self, name: str, data: Buffer, temporary_name: str) -> None:
        await self.put(name, data)

    async def get(self, name: str, position: int, length: int) -> Buffer:
        self.gets.append((name, position))
        await self.running.wait()
        if self.error is not None:
            raise self.error
        if name not in self.objects:
            raise FileNotFoundError(name)
        if name in self.unreadable:
            raise OSError("500 Internal Server Error")
        data = self.objects[name]
        return data[position : position + length] if position + length <= len(data) else data

    async def size(self, name: str) -> int:
        self.sized.append(name)
        if self.error is not None:
            raise self.error
        if name not in self.objects:
            raise FileNotFoundError(name)
        return len(self.objects[name])

    async def remove(self, name: str) -> None:
        self.objects.pop(name, None)

    async def pages(self, prefix: str) -> AsyncIterator[dict[str, int]]:
        yield {name: len(data) for name, data in self.objects.items() if name.rpartition("/")[0] == prefix}

    def close(self) -> None:
        pass
