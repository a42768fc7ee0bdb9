"""Security and group names, and broker settings, at their limits on a real broker that is restarted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import flyq
from flyq import OffsetAndMetadata, TopicPartition
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, LimitsSection, ListenSection, StorageSection
from flyq.client.api import Client
from flyq.model import limits
from flyq.model.errors import FlyqError
from flyq.model.security import Acl, Operation, ResourceKind

pytestmark = pytest.mark.slow

WIDE = "\N{GRINNING FACE}"
"""Four bytes in UTF-8."""
DAY_MS = 86_400_000
STORAGE_RANGES = {
    "open_segment_files": (16, 1_000_000),
    "flush_threads": (1, 64),
    "journal_bytes": (1, 256 * limits.MIB),
    "housekeeping_interval_ms": (1, DAY_MS),
    "compaction_bytes_per_second": (1, 64 * limits.GIB),
    "compaction_key_bytes": (limits.MIN_COMPACTION_KEY_BYTES, 64 * limits.GIB),
    "secondary_index_bytes_per_second": (1, 64 * limits.GIB),
    "secondary_index_memory": (0, 64 * limits.GIB),
    "scrub_interval_ms": (1, 365 * DAY_MS),
    "scrub_bytes_per_second": (1, 64 * limits.GIB),
}
LIMITS_RANGE = (LimitsSection(connection_byte_budget=limits.MIB), LimitsSection(1_000_000, 64 * limits.GIB, DAY_MS))


@asynccontextmanager
async def running(data: Path, **sections: Any) -> AsyncIterator[Client]:
    config = BrokerConfig(broker=BrokerSection(data_dir=str(data)), listen=ListenSection(port=0), **sections)
    async with asyncio.timeout(40), Broker(config) as broker:
        async with flyq.connect(f"127.0.0.1:{broker.port}", client_id=WIDE * 255) as client:
            yield client
        assert broker.core.failure is None


async def test_longest_security_names_and_most_acls(tmp_path: Path) -> None:
    user = "u" * limits.MAX_USER_NAME
    principal = f"User:{user}"
    acls = [Acl(principal, Operation.READ, ResourceKind.GROUP, f"{n:0255}") for n in range(limits.MAX_ACLS + 1)]
    async with running(tmp_path) as client:
        await client.admin.create_user(user, "p" * 255)
        await client.admin.create_token(user, note="n" * 255, expires_ms=2**62)
        await client.admin.alter_quota(principal, {"requests_per_second": 2**40})
        for start in range(0, limits.MAX_ACLS, 500):
            await client.admin.alter_acls(acls[start : start + 500])
        with pytest.raises(FlyqError, match=r"10,?000"):
            await client.admin.alter_acls(acls[-1:])
    async with running(tmp_path) as client:
        assert user in await client.admin.describe_users()
        assert [token.note for token in (await client.admin.describe_tokens()).values()] == ["n" * 255]
        assert list(await client.admin.describe_quotas()) == [principal]
        assert await client.admin.describe_acls() == acls[:-1]
        await client.admin.delete_user(user)
        assert not await client.admin.describe_acls()


async def test_longest_group_names_and_offset_metadata(tmp_path: Path) -> None:
    group, instance = "g" * limits.MAX_GROUP_ID, "i" * limits.MAX_INSTANCE_ID
    offsets = {TopicPartition("t", 0): OffsetAndMetadata(1, metadata=WIDE * (limits.MAX_OFFSET_METADATA // 4))}
    async with running(tmp_path) as client, client.producer() as producer:
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        await producer.send_and_wait("t", b"value")
        async with client.consumer(
            "t", group_id=group, group_instance_id=instance, auto_offset_reset="earliest", enable_auto_commit=False
        ) as consumer:
            await anext(aiter(consumer))
            await consumer.commit(offsets)
    async with running(tmp_path) as client:
        found = await client.admin.group_offsets(group)
        assert [entry.metadata for entry in found.values()] == [entry.metadata for entry in offsets.values()]


@pytest.mark.parametrize("end", [0, 1], ids=["lowest", "highest"])
async def test_broker_settings(tmp_path: Path, end: int) -> None:
    storage = StorageSection(reserve_bytes=0, **{name: ends[end] for name, ends in STORAGE_RANGES.items()})
    configs = {"segment.bytes": "4096", "cleanup.policy": "compact"}
    for start in (0, 5):
        async with running(tmp_path, storage=storage, limits=LIMITS_RANGE[end]) as client:
            if not start:
                await client.admin.create_topics({"t": {"num_partitions": 1, "configs": configs}})
            async with client.producer() as producer:
                for offset in range(start, start + 5):
                    assert (await producer.send_and_wait("t", bytes(4096), key=b"key")).offset == offset
