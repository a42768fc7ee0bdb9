"""Dead-letter replay, the outbox relay, schedules and gevent, with TLS, SCRAM, the documented ACLs and quotas."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from asyncio.subprocess import PIPE

import pytest
import sqlalchemy as sa

from flyq import Schedule, TopicPartition
from flyq.dead_letters.reading import LetterReader
from flyq.errors import NotAuthorized
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.outbox.sqlalchemy import SqlAlchemyStore, add_tables, publish
from tests.support.commands import START_SECONDS, environment
from tests.support.waiting import until

pytestmark = pytest.mark.slow

WRITE_ORDERS = Acl("User:app", Operation.WRITE, ResourceKind.TOPIC, "orders")
REPLAY_ACLS = [
    Acl("User:app", Operation.READ, ResourceKind.TOPIC, "dead"),
    Acl("User:app", Operation.READ, ResourceKind.GROUP, "flyq-dead-letters"),
    Acl("User:app", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "flyq-dead-letters.dead"),
    WRITE_ORDERS,
]
REPLAY = ("-m", "flyq", "dead-letters", "replay", "dead", "--all", "--all-groups", "-y")


@pytest.fixture
async def operator(secure):
    async with secure.connect() as client:
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("orders", "dead")})
        yield client


@pytest.fixture
async def python(secure):
    """Start Python with the credentials of the user `app`."""
    processes = []
    variables = environment(
        FLYQ_BOOTSTRAP_SERVERS=f"127.0.0.1:{secure.port}",
        FLYQ_CLIENT__AUTHORITY=secure.client_settings.authority,
        FLYQ_CLIENT__USER="app",
        FLYQ_CLIENT__PASSWORD="password of app",
    )

    async def start(*arguments):
        processes.append(await asyncio.create_subprocess_exec(sys.executable, *arguments, env=variables, stderr=PIPE))
        return processes[-1]

    yield start
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        print((await process.communicate())[1].decode())


async def outcome(process):
    _, errors = await asyncio.wait_for(process.communicate(), START_SECONDS)
    return process.returncode, errors.decode()


async def write_letters(operator, count, size):
    async with operator.producer() as producer:
        await producer.send_many("dead", [(b"%d" % n, bytes(size), {"flyq-topic": "orders"}) for n in range(count)])


async def keys(operator):
    tp = TopicPartition("orders", 0)
    async with operator.consumer() as reader:
        end = (await reader.end_offsets([tp]))[tp]
        return [int(record.key) async for record in LetterReader(operator, print).read_range(reader, tp, 0, end)]


@pytest.mark.heavy
async def test_a_replay_names_each_missing_permission(secure, operator, python):
    await secure.user("app", REPLAY_ACLS)
    await write_letters(operator, 3, 1)
    for acl in REPLAY_ACLS:
        await operator.admin.alter_acls(remove=[acl])
        code, errors = await outcome(await python(*REPLAY))
        assert code and acl.pattern in errors and " may " in errors
        await operator.admin.alter_acls([acl])
    assert await outcome(await python(*REPLAY)) == (0, "")
    assert await keys(operator) == [0, 1, 2]


async def test_a_replay_is_refused_if_groups_may_be_hidden(secure, operator, python):
    await secure.user("app", REPLAY_ACLS)
    await write_letters(operator, 1, 1)
    undecided = [word for word in REPLAY if word != "--all-groups"]
    code, errors = await outcome(await python(*undecided))
    assert code and "you may not describe every group" in errors
    await operator.admin.alter_acls([Acl("User:app", Operation.DESCRIBE, ResourceKind.GROUP, "*")])
    assert await outcome(await python(*undecided)) == (0, "")
    assert await keys(operator) == [0]


async def test_a_replay_waits_for_a_read_quota(secure, operator, python):
    await secure.user("app", REPLAY_ACLS)
    await operator.admin.alter_topics({"dead": {"set": {"max.message.bytes": 100_000}}})  # so that it takes two reads
    await write_letters(operator, 50, 10_000)
    await operator.admin.alter_quota("User:app", {"bytes_out_per_second": 5_000})
    replay = await python(*REPLAY, "--timeout", "4s")
    assert b"still reading dead-0" in await asyncio.wait_for(replay.stderr.readline(), START_SECONDS)
    await operator.admin.alter_quota("User:app", remove=["bytes_out_per_second"])
    assert (await outcome(replay))[0] == 0
    assert await keys(operator) == list(range(50))


async def test_a_write_quota_delays_a_replay_between_its_transactions(secure, operator, python):
    await secure.user("app", REPLAY_ACLS)
    await write_letters(operator, 150, 10_000)
    await operator.admin.alter_quota("User:app", {"bytes_in_per_second": 10_000})
    replay = await python(*REPLAY)
    async with operator.consumer("orders", auto_offset_reset="earliest") as reader:
        await asyncio.wait_for(reader.getone(), START_SECONDS)
    replay.terminate()
    code, errors = await outcome(replay)
    assert code and "safe to run the command again" in errors
    [receipt] = await operator.admin.dead_letter_history("dead")
    assert receipt.user == "User:app" and len(await keys(operator)) == len(receipt.ids) < 150
    await operator.admin.alter_quota("User:app", remove=["bytes_in_per_second"])
    assert await outcome(await python(*REPLAY)) == (0, "")
    assert await keys(operator) == list(range(150))


@pytest.mark.extended
async def test_a_throttled_relay_keeps_the_rows_of_a_forbidden_topic(secure, operator, python, tmp_path):
    kinds = ResourceKind.TOPIC, ResourceKind.GROUP, ResourceKind.TRANSACTIONAL_ID
    own = [Acl("User:app", Operation.ALL, kind, "flyq-outbox-", prefix=True) for kind in kinds]
    await secure.user("app", [*own, WRITE_ORDERS, REPLAY_ACLS[0]])
    await operator.admin.alter_quota("User:app", {"bytes_in_per_second": 30_000, "partitions": 1, "producer_ids": 1})
    engine, metadata = sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool), sa.MetaData()
    add_tables(metadata)
    metadata.create_all(engine)
    for numbers in (range(30), range(30, 60)):
        with engine.begin() as connection:
            for number in numbers:
                for topic in ("orders", "dead", "hidden"):
                    publish(connection, topic, bytes(2_000), key=str(number))
        relay = await python("-m", "flyq", "outbox", "relay", "--database-url", str(engine.url))
        await until(lambda: not SqlAlchemyStore(engine).oldest(1, ("dead", "hidden"), ()))
        relay.terminate()
        code, errors = await outcome(relay)
        assert code == 0 and "cannot be published to dead" in errors and "cannot be published to hidden" in errors
    assert await keys(operator) == list(range(60))
    assert len(SqlAlchemyStore(engine).oldest(999, (), ())) == 120


STEPS = {
    "import": "import flyq.sync",
    "patch": "import gevent.monkey; gevent.monkey.patch_all()",
    "context": "import ssl; tls = ssl.create_default_context(cafile=tls)",
    "connect": "producer = flyq.sync.connect(address, ssl=tls, user='app', password='password of app').producer()",
    "fork": "if child := os.fork(): os._exit(bool(os.waitpid(child, 0)[1]))",
    "send": "producer.send_and_wait('orders', bytes(200_000), key=b'1')",
}


@pytest.mark.parametrize(
    "steps",
    [
        "context patch import connect send",
        "import connect send fork patch send",
    ],
)
async def test_tls_and_scram_under_gevent(secure, operator, python, steps):
    await secure.user("app", [WRITE_ORDERS])
    lines = ["import os, sys; address, tls = sys.argv[1:]", *(STEPS[step] for step in steps.split())]
    arguments = f"127.0.0.1:{secure.port}", secure.client_settings.authority
    code, errors = await outcome(await python("-Wignore", "-c", "\n".join(lines), *arguments))
    assert (code, errors) == (0, ""), errors
    assert await keys(operator) == [1] * steps.count("send")


async def test_schedules_need_only_the_documented_permissions(secure, operator):
    reads = [Acl("User:app", Operation.READ, kind, "orders") for kind in (ResourceKind.TOPIC, ResourceKind.GROUP)]
    needed = {"TOPIC": "CREATE READ WRITE", "GROUP": "READ ALTER", "TRANSACTIONAL_ID": "WRITE"}
    acls = [
        Acl("User:app", Operation[operation], ResourceKind[kind], "flyq-schedules-orders")
        for kind, operations in needed.items()
        for operation in operations.split()
    ]
    options = {"group_id": "orders", "schedules": [Schedule("s", "orders", b"tick", every=1)]}
    async with secure.connect(await secure.user("app", [WRITE_ORDERS, *reads])) as client:
        with pytest.raises(NotAuthorized, match="flyq-schedules-orders"):
            await client.worker("orders", **options).start()
        await operator.admin.alter_acls(acls)
        async with asyncio.timeout(START_SECONDS), client.worker("orders", **options) as worker:
            assert (await anext(aiter(worker))).record.value == b"tick"
