"""Error codes and identifiers that the group APIs share."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import TypeVar

from flyq.kafka.errors import Code, Overrides
from flyq.model import errors as e
from flyq.model.limits import MAX_GROUP_ID

K = TypeVar("K")
T = TypeVar("T")

_MAX_CONCURRENT_READS = 16

GROUP_ERRORS: Overrides = {
    # Retriable errors become COORDINATOR_NOT_AVAILABLE, because Kafka consumers treat most other codes as fatal.
    **{kind: Code.COORDINATOR_NOT_AVAILABLE for kind in e.error_table().values() if kind.retriable},
    e.OutcomeUnknown: Code.COORDINATOR_NOT_AVAILABLE,
    e.StorageFailed: Code.NOT_COORDINATOR,
    e.BrokerShuttingDown: Code.NOT_COORDINATOR,
    e.NotCoordinator: Code.NOT_COORDINATOR,
    e.NotAuthorized: Code.GROUP_AUTHORIZATION_FAILED,
    e.InvalidName: Code.INVALID_GROUP_ID,
    e.UnknownTopicId: Code.UNKNOWN_TOPIC_OR_PARTITION,
    e.UnreleasedInstance: Code.UNRELEASED_INSTANCE_ID,
    e.IllegalGeneration: Code.ILLEGAL_GENERATION,
    e.RebalanceInProgress: Code.REBALANCE_IN_PROGRESS,
    e.InconsistentGroupProtocol: Code.INCONSISTENT_GROUP_PROTOCOL,
    e.MemberIdRequired: Code.MEMBER_ID_REQUIRED,
    e.FencedInstance: Code.FENCED_INSTANCE_ID,
    e.InvalidSessionTimeout: Code.INVALID_SESSION_TIMEOUT,
    e.GroupSubscribedToTopic: Code.GROUP_SUBSCRIBED_TO_TOPIC,
    e.OffsetMetadataTooLarge: Code.OFFSET_METADATA_TOO_LARGE,
    e.ShareSessionNotFound: Code.SHARE_SESSION_NOT_FOUND,
    e.InvalidPattern: Code.INVALID_REGULAR_EXPRESSION,
}


def group_id(name: str) -> bytes:
    """Return a group id from a Kafka request as UTF-8 bytes. Raises `InvalidName` if it is empty or too long."""
    data = name.encode()
    if not 0 < len(data) <= MAX_GROUP_ID:
        raise e.InvalidName(f"a group id must have 1 to {MAX_GROUP_ID} bytes, not {len(data)}")
    return data


def text(data: bytes) -> str:
    """Decode a stored name or metadata string, escaping invalid UTF-8, which FlyQ's own clients can store."""
    return data.decode(errors="backslashreplace")


def optional_text(data: bytes | None) -> str | None:
    return None if data is None else text(data)


def optional_bytes(name: str | None) -> bytes | None:
    """Encode a nullable string. Some clients send an empty one instead of null."""
    return name.encode() if name else None


def by_topic(items: Iterable[tuple[K, T]]) -> dict[K, list[T]]:
    """Group (topic, item) pairs, keeping their order."""
    topics: dict[K, list[T]] = {}
    for topic, item in items:
        topics.setdefault(topic, []).append(item)
    return topics


async def with_loop_yields(groups: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over the consumer groups of one request, and let other requests run between them."""
    for index, group in enumerate(groups):
        if index:
            await asyncio.sleep(0)
        yield group


async def read_groups(read: Callable[[K], Awaitable[T]], groups: Iterable[K]) -> list[T]:
    """Read the groups of one request, several at a time, so that their Raft barriers are committed together."""
    results: list[T] = []
    remaining = iter(groups)
    while batch := list(itertools.islice(remaining, _MAX_CONCURRENT_READS)):
        results += await asyncio.gather(*map(read, batch))
    return results
