"""The list of waiting letters follows ACLs and limits, and retention counts the letters that it removes."""

import asyncio

import pytest

from flyq.broker.monitoring.groups import dead_letters as monitoring
from flyq.errors import NotAuthorized
from flyq.gateway.rest import dead_letters as rest
from flyq.model.names import RECEIPTS_TOPIC
from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.waiting import until

pytestmark = pytest.mark.slow

EXPIRE = {"set": {"retention.ms": 1}}


@pytest.fixture
async def client(secure):
    """`dead` has 60 letters with distinct errors, in three transactions. `orders` has ordinary records."""
    async with secure.connect() as client:
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("orders", "dead")})
        async with client.producer(transactional_id="writer") as producer:
            for first in (0, 20, 40):
                async with producer.transaction():
                    await producer.send("orders", b"v")
                    for n in range(first, first + 20):
                        headers = {"flyq-topic": "orders", "flyq-error": f"E{n}: " + "x" * 900}
                        await producer.send("dead", b"v", key=b"%d" % n, headers=headers)
        await until(lambda: partition(secure).last_stable_offset == 63)
        yield client


def partition(secure, topic="dead"):
    return next(each for each in secure.broker.core._partitions.partitions if each.topic == topic)


async def token(client, user):
    return f"Authorization: Bearer {await client.admin.create_token(user)}"


async def discard(client, keys):
    await client.admin.discard_dead_letters("dead", [f"0:{key + key // 20}" for key in keys])


async def test_the_list_follows_acls_and_limits(secure, client, monkeypatch):
    needed = [
        Acl("User:app", Operation.READ, ResourceKind.TOPIC, "dead"),
        Acl("User:app", Operation.DESCRIBE, ResourceKind.GROUP, "flyq-dead-letters"),
    ]
    await secure.user("app", [*needed, Acl("User:app", Operation.DESCRIBE, ResourceKind.TOPIC, "dead")])
    login = await token(client, "app")
    for acl in needed:
        await client.admin.alter_acls(remove=[acl])
        status, _, body = await secure.http("/v1/dead-letters/dead", login)
        assert status == 403 and "User:app" in body["error"]["message"]
        if acl is needed[1]:
            _, _, body = await secure.http("/v1/topics/dead/records?dead_letters=1", login)
            assert "waiting" not in body["records"][0]
        await client.admin.alter_acls([acl])

    async def listed(query=""):
        _, _, body = await secure.http(f"/v1/dead-letters/dead{query}", login)
        assert all(len(row["error"]) == 250 for row in body["letters"])
        return [int(row["key"]) for row in body["letters"]], body["waiting"], len(body["errors"]), body["more"]

    assert await listed("?error_type=E5") == ([5], 60, 50, False)
    monkeypatch.setattr(rest, "MAX_SCANNED", 25)
    assert await listed("?limit=2") == ([59, 58], 25, 25, True)
    await discard(client, range(2, 59))
    assert await listed() == ([59, 1, 0], 3, 3, False)


async def test_a_user_who_may_settle_cannot_use_the_topic_of_receipts(secure, client):
    acls = [
        Acl("User:app", Operation.READ, ResourceKind.TOPIC, "dead"),
        Acl("User:app", Operation.READ, ResourceKind.GROUP, "flyq-dead-letters"),
        Acl("User:app", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "flyq-dead-letters.dead"),
    ]
    async with secure.connect(await secure.user("app", acls)) as app:
        assert (await app.admin.replay_dead_letters("dead", ["0:0"], groups="all")).refused
        await app.admin.discard_dead_letters("dead", ["0:0"])
        assert [receipt.user for receipt in await app.admin.dead_letter_history("dead")] == ["User:app"]
        with pytest.raises(NotAuthorized):
            await app.admin.dead_letter_history("orders")
        with pytest.raises(NotAuthorized):
            await app.admin.describe_topics([RECEIPTS_TOPIC])


@pytest.mark.parametrize(
    ("discarded", "hung", "removed"),
    [((), False, 60), ((0, 7, 30), False, 57), ((0,), True, 62), (range(60), False, 0)],
)
async def test_removed_letters_are_counted_without_an_earlier_scrape(
    secure, client, monkeypatch, discarded, hung, removed
):
    await discard(client, discarded)
    monkeypatch.setattr(monitoring, "RETENTION_WAIT_SECONDS", 0.01 if hung else 20)
    if hung:  # the three transaction markers then count too
        monkeypatch.setattr(monitoring, "read_visible", lambda *_: asyncio.Event().wait())
    await client.admin.alter_topics({"dead": EXPIRE, "orders": EXPIRE})
    secure.broker.core._partitions.context.maintenance_requested.set()
    await until(lambda: partition(secure).log_start_offset == 63 and partition(secure, "orders").log_start_offset)
    _, _, metrics = await secure.http("/metrics", await token(client, secure.admin_login.user))
    lines = [line for line in metrics.splitlines() if line.startswith("flyq_dead_letters_removed_total")]
    assert lines == [f'flyq_dead_letters_removed_total{{topic="dead"}} {removed}.0'] * bool(removed)


async def test_retention_that_is_raised_during_the_count_removes_nothing(secure, client):
    context, raised, reported = secure.broker.core._partitions.context, asyncio.Event(), []

    async def raise_retention(*_):
        await client.admin.alter_topics({"dead": {"set": {"retention.ms": -1}}})
        await until(lambda: partition(secure).config.expiry_ms is None)
        raised.set()
        return lambda: reported.append(True)

    context.before_retention = raise_retention
    await client.admin.alter_topics({"dead": EXPIRE})
    context.maintenance_requested.set()
    await asyncio.wait_for(raised.wait(), 20)
    assert (reported, partition(secure).log_start_offset) == ([], 0)
