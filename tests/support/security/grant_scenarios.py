"""Scenarios in which something that a broker remembers about an open connection must end.

Each makes requests until they are remembered, changes one thing, and repeats them on the same connections.
"""

from __future__ import annotations

import contextlib
from contextlib import AsyncExitStack

import flyq
from flyq.client.cluster.login import Login
from flyq.model.messages.producer import InitProducerIdRequest
from flyq.model.request import Peer, ServiceRequest
from flyq.model.security import ANONYMOUS, Acl, Operation, ResourceKind
from tests.support.clusters.in_process import in_process_cluster
from tests.support.kafka.listener import kafka_broker
from tests.support.security.logins import FakeVerifier, everything
from tests.support.security.open_connections import CLOSED, DENIED, OK, KafkaPort, NativePort
from tests.support.waiting import until

PORTS = (KafkaPort, NativePort)
HOUR_MS = 3_600_000
READ_GROUP = Acl("User:ann", Operation.READ, ResourceKind.GROUP, "g-", prefix=True)
USE_TOPIC = [Acl("User:ann", operation, ResourceKind.TOPIC, "t") for operation in (Operation.READ, Operation.WRITE)]


class Rig:
    """`ann` may use the topic `t` and the group `g`. Every port has one connection that writes and one that commits."""

    def __init__(self, broker, admin, ports, stack):
        self.broker, self.admin, self.ports, self.stack = broker, admin, ports, stack
        self.writers, self.committers = [], []
        self.logins = broker.core.logins

    async def open(self, login):
        connections = [port() for port in self.ports]
        for connection in connections:
            await connection.open(self.broker, login, self.stack)
        return connections

    async def start(self, login=None, **token_options):
        """Connect, by default with a new token, and make the broker remember the requests."""
        self.token = await self.admin.create_token("ann", **token_options)
        login = login or Login(token=self.token)
        self.writers, self.committers = await self.open(login), await self.open(login)
        await self.expect(OK)
        await self.expect(OK)

    async def expect(self, write, commit=None, *, topic="t", group="g"):
        assert {await writer.write(topic) for writer in self.writers} == {write}
        assert {await committer.commit(topic, group) for committer in self.committers} == {commit or write}

    async def log_in(self, token):
        for connection in (*self.writers, *self.committers):
            await connection.log_in(token)

    def advance_clock(self, milliseconds):
        """No metadata changes."""
        now = self.logins.wall_ms() + milliseconds
        self.logins.wall_ms = lambda: now


@contextlib.asynccontextmanager
async def secured(directory, ports):
    async with kafka_broker(directory) as broker, AsyncExitStack() as stack:
        async with flyq.connect(broker.address) as client:
            await client.admin.create_topics({name: {"num_partitions": 1} for name in ("t", "other")})
            await client.admin.create_user("admin")
            await client.admin.create_user("ann")
            await client.admin.alter_acls([everything("admin"), READ_GROUP, *USE_TOPIC])
            token = await client.admin.create_token("admin")
        client = await stack.enter_async_context(flyq.connect(broker.address, token=token))
        await client.admin.enforce_acls(True)
        broker.core.logins._oauth = FakeVerifier(broker.core.logins.wall_ms() + HOUR_MS)
        yield Rig(broker, client.admin, ports, stack)


async def topic_acl_removed(rig):
    await rig.start()
    await rig.admin.alter_acls(remove=USE_TOPIC)
    await rig.expect(DENIED)
    await rig.expect(DENIED)  # a denial is no grant


async def group_acl_removed(rig):
    await rig.start()
    await rig.admin.alter_acls(remove=[READ_GROUP])
    await rig.expect(OK, DENIED)


async def other_resources(rig):
    await rig.start()
    await rig.expect(DENIED, topic="other")
    await rig.expect(OK, DENIED, group="other")
    assert {await writer.write("t", producer=(1, 0, 0), transaction="other") for writer in rig.writers} == {DENIED}


async def acls_enforced(rig):
    await rig.admin.enforce_acls(False)
    await rig.start()
    await rig.expect(OK, topic="other")
    await rig.admin.enforce_acls(True)
    await rig.expect(DENIED, topic="other")


async def anonymous_access_ended(rig):
    rule = Acl(ANONYMOUS, Operation.ALL, ResourceKind.ALL, "*")
    await rig.admin.alter_acls([rule])
    await rig.start(Login())
    await rig.admin.alter_acls(remove=[rule])
    for port, writer in zip(rig.ports, rig.writers, strict=True):
        assert await writer.write("t") == (CLOSED if port is KafkaPort else DENIED)


async def user_deleted(rig):
    await rig.start()
    await rig.admin.delete_user("ann")
    await rig.expect(CLOSED)


async def token_deleted(rig):
    await rig.start()
    [token_id] = [key for key, token in (await rig.admin.describe_tokens()).items() if token.user == "ann"]
    await rig.admin.delete_token(token_id)
    await rig.expect(CLOSED)


async def token_expired(rig):
    await rig.start(lifetime_ms=HOUR_MS // 2)
    rig.advance_clock(HOUR_MS // 2)
    await rig.expect(CLOSED)


async def previous_password_expired(rig):
    await rig.admin.alter_user("ann", "the first password")
    await rig.start(Login("ann", "the first password"))
    await rig.admin.rotate_password("ann", "the second password", overlap_ms=HOUR_MS // 4)
    await rig.expect(OK)
    rig.advance_clock(HOUR_MS // 4)
    await rig.expect(CLOSED)


async def new_login_expired(rig):
    """The first login would never have expired."""
    await rig.start()
    await rig.log_in("eyJ.ann.ok")
    await rig.expect(OK)
    rig.advance_clock(2 * HOUR_MS)
    await rig.expect(CLOSED)


async def new_login_with_fewer_scopes(rig):
    narrow = await rig.admin.create_token("ann", scopes=[Operation.DESCRIBE])
    await rig.start()
    await rig.log_in(narrow)
    await rig.expect(DENIED)


async def new_login_as_another_principal(rig):
    await rig.admin.alter_acls([Acl(ANONYMOUS, Operation.ALL, ResourceKind.ALL, "*")])
    await rig.start(Login())
    await rig.expect(OK, topic="other")
    await rig.log_in(rig.token)
    await rig.expect(DENIED, topic="other")


async def producer_id_of_another_principal(rig):
    other = await rig.admin.create_token("admin")
    await rig.start()
    for writer, intruder in zip(rig.writers, await rig.open(Login(token=other)), strict=True):
        reply = await rig.broker.core.execute(ServiceRequest(Peer(principal="User:ann"), InitProducerIdRequest()))
        assert await writer.write("t", producer=(reply.message.producer_id, 0, 0)) == OK
        refusal = await intruder.write("t", producer=(reply.message.producer_id, 0, 1))
        assert refusal in ("CLUSTER_AUTHORIZATION_FAILED", "FencedProducer")


async def topic_replaced(rig):
    """A name leads to the new topic, and the old id is refused by the authorizer, like any unknown one."""
    await rig.start()
    await rig.expect(OK)
    await rig.admin.delete_topics(["t"])
    await rig.admin.create_topics({"t": {"num_partitions": 1}})
    for port, writer, committer in zip(rig.ports, rig.writers, rig.committers, strict=True):
        expected = OK if port is KafkaPort else "UnknownTopicId"
        assert (await writer.write("t"), await committer.commit("t", "g")) == (expected, expected)
    [end] = (await rig.admin.list_offsets({flyq.TopicPartition("t", 0): "log_end"})).values()
    assert end.offset == (KafkaPort in rig.ports)
    metrics = await rig.broker.core.metrics.text()
    assert metrics.count(b'item_errors_total{api="offset_commit"') == (NativePort in rig.ports)


async def setting_changed(rig):
    await rig.start()
    assert {await writer.write("t", size=5_000) for writer in rig.writers} == {OK}
    await rig.admin.alter_configs("t", {"max.message.bytes": 2_000})
    [partition] = (found for found in rig.broker.core._partitions.partitions if found.topic == "t")
    await until(lambda: partition.config.max_message_bytes == 2_000)
    assert {await writer.write("t", size=5_000) for writer in rig.writers} <= {"MESSAGE_TOO_LARGE", "RecordTooLarge"}


SCENARIOS = (
    topic_acl_removed, group_acl_removed, other_resources, acls_enforced, anonymous_access_ended, user_deleted,
    token_deleted, token_expired, previous_password_expired, new_login_expired, new_login_with_fewer_scopes,
    new_login_as_another_principal, producer_id_of_another_principal, topic_replaced, setting_changed,
)  # fmt: skip


async def leader_moved(directory, ports):
    """The partition leaves the broker to which the connections lead, and then returns."""
    partition = flyq.TopicPartition("t", 0)
    async with in_process_cluster(directory, 3) as brokers, AsyncExitStack() as stack:
        admin = (await stack.enter_async_context(flyq.connect(brokers[0].address))).admin
        await admin.create_topics({"t": {"num_partitions": 1, "replication_factor": 1}})
        writers = await Rig(brokers[0], admin, ports, stack).open(Login())
        replicas = brokers[0].core._partitions.directory.online
        for leader in (1, 2, 1):
            await admin.reassign_partitions({partition: [leader]})
            expected = [True] if leader == 1 else []
            await until(lambda expected=expected: [replica.leads for replica in replicas.values()] == expected)
            outcomes = {await writer.write("t") for writer in writers for _ in range(2)}
            assert outcomes <= ({OK} if leader == 1 else {"NOT_LEADER_OR_FOLLOWER", "NotLeader"})
