"""Running clients resume when a revoked permission is granted again."""

from __future__ import annotations

import asyncio

import pytest

from flyq.model.errors import FlyqError, NotAuthorized
from flyq.model.security import Acl, Operation, ResourceKind

pytestmark = pytest.mark.slow

READ, WRITE, DESCRIBE = (
    Acl("User:ann", operation, ResourceKind.TOPIC, "t")
    for operation in (Operation.READ, Operation.WRITE, Operation.DESCRIBE)
)
GROUP = Acl("User:ann", Operation.READ, ResourceKind.GROUP, "g")
TRANSACTION = Acl("User:ann", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "x")


async def once_authorized(operation):
    while True:
        try:
            return await operation()
        except NotAuthorized:
            await asyncio.sleep(0.02)


@pytest.mark.parametrize(
    ("revoked", "options"),
    [
        ([READ], {}),
        ([READ, DESCRIBE], {}),
        ([READ, DESCRIBE], {"pattern": "t"}),
        ([READ, DESCRIBE], {"group_id": "g"}),
        ([GROUP], {"group_id": "g"}),
    ],
)
async def test_a_consumer_resumes_at_its_position(secure, revoked, options):
    login = await secure.user("ann", [READ, DESCRIBE, GROUP])
    topics = [] if "pattern" in options else ["t"]
    async with secure.connect() as root, root.producer() as producer, asyncio.timeout(60):
        await root.admin.create_topics(["t"])
        await root.admin.alter_group("g", {"heartbeat.interval.ms": 100, "session.timeout.ms": 600_000})
        await producer.send_and_wait("t", b"first")
        async with (
            secure.connect(login, metadata_max_age_ms=50) as client,
            client.consumer(*topics, auto_offset_reset="earliest", **options) as consumer,
        ):
            assert (await consumer.getone()).value == b"first"
            if "group_id" in options:
                await consumer.commit()
            await root.admin.alter_acls(remove=revoked)
            with pytest.raises(NotAuthorized):
                await consumer.getone()
            while "group_id" in options and consumer.assignment:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await root.admin.alter_acls(add=revoked)
            assert not await once_authorized(lambda: consumer.getmany(timeout_ms=10)), "it needs no new record"
            await producer.send_and_wait("t", b"second")
            assert (await once_authorized(consumer.getone)).value == b"second"


async def test_a_refused_offset_lookup_is_repeated(secure):
    login = await secure.user("ann", [READ])
    async with secure.connect() as root, secure.connect(login) as client, asyncio.timeout(50):
        await root.admin.create_topics(["t"])
        async with root.producer() as producer:
            await producer.send_and_wait("t", b"first")
        async with client.consumer("t") as consumer:
            await root.admin.alter_acls(remove=[READ])
            with pytest.raises(NotAuthorized):
                await consumer.seek_to_beginning()
            await root.admin.alter_acls(add=[READ])
            assert (await once_authorized(consumer.getone)).value == b"first"


@pytest.mark.parametrize(("revoked", "transactional_id"), [(WRITE, None), (WRITE, "x"), (TRANSACTION, "x")])
async def test_a_producer_resumes(secure, revoked, transactional_id):
    async def write(value):
        if transactional_id is None:
            await producer.send_and_wait("t", value)
            return
        async with producer.transaction():
            await producer.send("t", value)

    login = await secure.user("ann", [WRITE, TRANSACTION])
    async with secure.connect() as root, secure.connect(login) as client, asyncio.timeout(60):
        await root.admin.create_topics(["t"])
        async with client.producer(transactional_id=transactional_id) as producer:
            await write(b"first")
            await root.admin.alter_acls(remove=[revoked])
            for _ in range(2):
                with pytest.raises(FlyqError, match="User:ann may not"):
                    await write(b"refused")
            await root.admin.alter_acls(add=[revoked])
            await write(b"second")
        async with root.consumer("t", auto_offset_reset="earliest") as consumer:
            assert [(await consumer.getone()).value for _ in range(2)] == [b"first", b"second"]
