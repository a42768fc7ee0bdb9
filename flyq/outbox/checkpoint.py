"""The checkpoint record in each of the relay's transactions, and its topic."""

from __future__ import annotations

import sys
import zlib
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import NamedTuple
from uuid import UUID

from flyq.client.admin.missing_topics import create_if_missing
from flyq.client.api import Client
from flyq.model import cbor
from flyq.model.errors import CorruptState, UnknownGroup
from flyq.model.ids import TopicPartition
from flyq.model.names import OUTBOX_PREFIX
from flyq.outbox.blocking import BlockedRow

MAX_LISTED_ROWS = 100
_MAX_DISPLACED = 10


class Checkpoint(NamedTuple):
    """The rows that a transaction published, the location of their database, and the first rows that were blocked.

    `displaced` has the locations that were assumed to have moved to this one, oldest first.
    """

    ids: Sequence[int] = ()
    tokens: Sequence[UUID] = ()
    location: str | None = None
    blocked_count: int = 0
    blocked: tuple[BlockedRow, ...] = ()
    displaced: tuple[str, ...] = ()

    def moved_to(self, location: str) -> Checkpoint:
        """Return the checkpoint with which `location` takes over, or returns."""
        earlier = self.displaced if self.location is None else (*self.displaced, self.location)
        if location in earlier:
            earlier = earlier[: earlier.index(location)]
        return self._replace(location=location, displaced=earlier[-_MAX_DISPLACED:])

    def value(self) -> bytes:
        return cbor.encode([list(self.ids), [token.bytes for token in self.tokens]])

    def headers(self) -> dict[str, bytes]:
        headers = {"location": cbor.encode(self.location)}
        if self.displaced:
            headers["displaced"] = cbor.encode(list(self.displaced))
        if self.blocked:
            headers["blocked"] = zlib.compress(cbor.encode([self.blocked_count, [list(row) for row in self.blocked]]))
        return headers


def checkpoint_key(location: str | None) -> bytes:
    """Return a key for each location, so that compaction keeps the last checkpoint of a displaced database."""
    return f"checkpoint {location}".encode()


def outbox_name(identity: UUID) -> str:
    """Return the name of the checkpoint topic, the relays' group and their transactional id."""
    return f"{OUTBOX_PREFIX}{identity.hex[:16]}"


async def create_topic(client: Client, name: str) -> None:
    await create_if_missing(
        client.admin, name, {"num_partitions": 1, "configs": {"cleanup.policy": "compact", "segment.bytes": "16MiB"}}
    )


async def last_checkpoint(client: Client, name: str) -> Checkpoint:
    found = [checkpoint async for checkpoint in checkpoints(client, name, 1)]
    return found[0] if found else Checkpoint()


async def checkpoints(client: Client, name: str, count: int = sys.maxsize) -> AsyncGenerator[Checkpoint]:
    """Yield the checkpoints that compaction has kept, newest first."""
    async with client.consumer(name) as reader:
        async for record in reader.backwards(count, TopicPartition(name, 0)):
            if record.value:
                yield decode_checkpoint(record.value, dict(record.headers))


def decode_checkpoint(value: bytes, headers: Mapping[str, bytes | None]) -> Checkpoint:
    try:
        ids, tokens = cbor.decode(value)
        displaced = tuple(cbor.decode(data)) if (data := headers.get("displaced")) else ()
        location = cbor.decode(data) if (data := headers.get("location")) else None
        count, blocked = cbor.decode(zlib.decompress(data)) if (data := headers.get("blocked")) else (0, ())
        rows = tuple(map(BlockedRow._make, blocked))
        return Checkpoint(ids, [UUID(bytes=token) for token in tokens], location, count, rows, displaced)
    except (AssertionError, TypeError, ValueError, zlib.error) as error:  # UUID asserts its argument's type
        raise CorruptState(f"the outbox's topic has a record that is not a checkpoint: {error}") from None


async def count_relays(client: Client, name: str) -> int:
    try:
        [group] = (await client.admin.describe_groups([name])).values()
    except UnknownGroup:
        return 0
    return len(group.members)
