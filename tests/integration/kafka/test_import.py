"""`flyq admin import-kafka`, with another FlyQ broker's Kafka listener as the source."""

import asyncio
import json
from contextlib import closing
from datetime import UTC, datetime

import pytest

import flyq
from flyq import TopicPartition, errors
from flyq.app.config import ListenSection
from flyq.client.bulk.remote import Remote
from flyq.client.cluster.bootstrap import parse_bootstrap
from flyq.kafka.errors import Code
from flyq.kafka.tables.configs import ConfigEntry, DescribeConfigsResponse
from flyq.kafka.tables.fetch import FetchResponse
from flyq.kafka.tables.group_admin import ListGroupsResponse
from flyq.kafka.tables.metadata import MetadataResponse
from flyq.kafka_import.run import ImportRun
from flyq.kafka_import.source import logs
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.security import load_security
from flyq.model.messages.offset import ResetOffsetsRequest, ResetPartition
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from flyq.security.tls.certificates import issue_node
from flyq.security.tls.identity import Identity
from flyq.security.tls.port_tls import client_tls
from tests.support import commands
from tests.support.backup.backups import ORDERS, contents, produce
from tests.support.backup.failover import end_of_epoch, new_producer_id
from tests.support.clusters.cluster import TIMEOUT, ProcessCluster
from tests.support.kafka.listener import kafka_broker
from tests.support.kafka.migration import Interrupted, after, migration, produce_keys
from tests.support.security import key_stores

pytestmark = pytest.mark.slow


@pytest.fixture
async def m(tmp_path, monkeypatch):
    async with migration(tmp_path, monkeypatch) as started:
        yield started


def edit_responses(monkeypatch, kind, edit):
    """Pass each of Kafka's responses of one type to `edit`, with its request."""
    call = Source.call

    async def edited(source, broker, api, request, *arguments):
        if isinstance(response := await call(source, broker, api, request, *arguments), kind):
            edit(request, response)
        return response

    monkeypatch.setattr(Source, "call", edited)


async def transactions_ended(client):
    async with asyncio.timeout(TIMEOUT):
        while (await contents(client))[1] != (await client.admin.list_offsets({ORDERS: "log_end"}))[ORDERS].offset:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_the_command(m):
    await m.old.admin.create_topics(["taken", "other"])
    await m.old.admin.alter_configs("orders", {"flush.ms": 5})
    await m.old.admin.create_user("ann", "a long password")
    await m.old.admin.alter_acls([Acl("User:ann", Operation.READ, ResourceKind.TOPIC, "ord", prefix=True)])
    await m.old.admin.alter_quota("User:ann", {"bytes_in_per_second": 10**6})
    await m.old.admin.alter_group("billing", {"session.timeout.ms": 50_000})
    await m.old.admin.reset_group_offsets("skipped", {ORDERS: 1})
    await m.new.admin.create_topics(["taken"])
    before = await Remote(m.old).metadata()

    report = await m.command(3, "--dry-run", "--format", "json")
    assert [(t["name"], t["behind"]) for t in report["topics"]] == [("orders", 3), ("other", 0)]
    assert [problem["name"] for problem in report["problems"]] == ["taken"]
    assert {item["kind"]: item["name"] for item in report["not_carried_over"]} == {
        "setting": "orders: flush.ms=5",
        "acl": "allow User:ann Read on topic ord*",
        "quota": "user ann: producer_byte_rate=1000000",
        "user": "ann",
        "group setting": "billing: consumer.session.timeout.ms=50000",
    }
    assert "did you mean 'orders'" in await m.command(4, "order")
    assert "--yes" in await m.command(2, "orders")
    assert not (await m.closed() or m.state.exists())

    assert b"100%" in await asyncio.to_thread(commands.on_terminal, *m.arguments("orders", "--yes"))
    assert "error: taken: FlyQ has a topic" in await m.command(1, "--finish", "--yes")
    assert await m.closed() == {"orders", "other"}
    selection = "-r", "o.*", "--exclude-topic", "oth.*", "--exclude-group", "sk.*"
    assert "leave out the offsets of 1 group(s)" in await m.command(2, *selection, "--finish")
    report = await m.command(0, *selection, "--finish", "--yes", "--format", "json")
    assert [item["name"] for item in report["not_carried_over"] if item["kind"] == "group"] == ["skipped"]
    assert "Import the missing offsets" in await m.command(2, "orders", "--group", "skipped", "--finish")
    assert (report["result"], await m.closed()) == ("finished", {"other"})
    assert [group.group for group in (await Remote(m.new).metadata()).groups] == [b"billing"]
    assert await Remote(m.old).metadata() == before

    await produce(m.new, "xy")
    await produce(m.old, "z")
    assert "orders-0: offsets 3 to 3 were written to Kafka" in await m.command(1, "orders")


async def test_runs_follow_the_source_and_change_nothing_after_the_finish(m):
    admin = m.old.admin
    await admin.alter_cluster_configs({"retention.ms": "90d"})
    await admin.create_topics({"emptied": {"num_partitions": 1}, "wide": {"num_partitions": 9}})
    await produce(m.old, "ab", topic="emptied")
    await admin.delete_records({TopicPartition("emptied", 0): 2})
    assert (await m.run()).report.copied_records == 3
    await admin.alter_topics({"orders": {"num_partitions": 2, "set": {"retention.bytes": 10**9}}})
    await Remote(m.old).metadata()
    async with m.old.producer(linger_ms=1000) as producer:
        for number in range(9):
            await producer.send("orders", b"in one batch", partition=number % 2)
            await producer.send("wide", bytes(6_000_000 if number < 2 else 1), partition=number)
    await admin.delete_records({ORDERS: 5})
    await m.run()
    await admin.delete_records({ORDERS: 6})
    assert await m.closed() == {"orders", "emptied", "wide"}
    assert (await m.run(finish=True)).report.copied_bytes == 0
    await m.assert_equal()
    configs = (await m.new.admin.describe_topics(["orders"]))["orders"].configs
    assert (configs["retention.ms"].value, configs["retention.bytes"].value) == ("7776000000", "1000000000")

    await m.new.admin.reset_group_offsets("billing", {ORDERS: 7})
    await admin.alter_configs("orders", {"retention.ms": "1d"})
    before = await Remote(m.new).metadata()
    await m.run(finish=True)
    assert await Remote(m.new).metadata() == before


async def test_groups_and_topics_that_a_run_cannot_carry_over_are_reported(m, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("flyq.kafka_import.source.cluster._DESCRIBE_OPERATION", 0)
        await m.run("groups: Kafka may hide groups", finish=True)
        await m.new.admin.reset_group_offsets("stale", {ORDERS: 3})
        job = await m.run(finish=True, named_groups=True, select_groups=lambda names: [])
    assert "group stale keeps offsets for orders" in job.report.warnings[0]
    job = await m.run("group billing: FlyQ has no offset for orders-0", finish=True)
    assert [omission.name for omission in job.report.omissions] == ["billing: orders-0 at 2"]
    await m.new.admin.reset_group_offsets("billing", {ORDERS: 1})
    assert "is ahead there" in (await m.run()).report.warnings[0]
    await m.new.admin.delete_topics(["orders"])
    await m.run("orders: the topic was imported, and then deleted")
    assert (await m.run(named_topics=("orders",))).report.copied_records == 3


async def test_a_group_that_was_left_out_can_be_imported_by_name(m, monkeypatch):
    def only(*groups):
        return {"finish": True, "named_groups": True, "select_groups": lambda names: list(groups)}

    async def offsets():
        return {g.group: entry.offset for g in (await Remote(m.new).metadata()).groups for entry in g.offsets}

    async def use_kafka_during_the_prompt(job):
        await plan(job)
        await produce(m.old, "d")
        await m.old.admin.reset_group_offsets("ahead", {ORDERS: 4})

    for group in "late", "ahead":
        await m.old.admin.reset_group_offsets(group, {ORDERS: 1})
    await m.run(**only("billing"))
    await produce(m.new, "xy")
    await m.new.admin.reset_group_offsets("billing", {ORDERS: 5})
    await m.run(**only("billing", "late"))
    assert await offsets() == {b"billing": 5, b"late": 1}

    after(monkeypatch, "write_offsets", lambda: m.old.admin.reset_group_offsets("ahead", {ORDERS: 2}))
    await m.run("group ahead: its offsets changed", **only("ahead"))
    await m.new.admin.delete_groups(["ahead"])

    plan = ImportRun.plan
    with monkeypatch.context() as patch:
        patch.setattr(ImportRun, "plan", use_kafka_during_the_prompt)
        await m.run("orders-0: offsets 3 to 3 were written to Kafka", **only("ahead"))
    m.state.unlink()
    await m.run("group ahead: FlyQ has no offset", **only("ahead"))
    assert await offsets() == {b"billing": 5, b"late": 1}


async def test_an_offset_from_a_refused_finish_does_not_outlive_kafkas(m, monkeypatch):
    after(monkeypatch, "write_offsets", lambda: produce(m.old, "d"))
    await m.run("orders-0: Kafka has new records", finish=True)
    problem = "group billing: --finish has written offset 2 for orders-0"
    await m.run(problem, finish=True, select_groups=lambda names: [])
    await m.old.admin.delete_groups(["billing"])
    await m.run(problem, finish=True)
    await m.new.admin.delete_groups(["billing"])
    await m.run(finish=True)
    await m.assert_equal()


async def test_a_coordinator_with_old_metadata_does_not_hide_its_groups(m, monkeypatch):
    call, lagging = Source.call, True

    async def respond(*arguments):
        nonlocal lagging
        response = await call(*arguments)
        if lagging and isinstance(response, ListGroupsResponse):
            response.groups = []
        elif lagging and isinstance(response, MetadataResponse):
            response.topics[0].partitions[0].leader_id, lagging = 99, False
        return response

    monkeypatch.setattr(Source, "call", respond)
    assert [group.name for group in (await m.run()).groups] == ["billing"]


async def test_finishing_waits_for_transactions_members_and_jobs(m):
    async with m.old.producer(transactional_id="t") as producer:
        async with producer.transaction():
            await producer.send("orders", b"committed")
        async with producer.transaction() as transaction:
            await producer.send_and_wait("orders", b"aborted")
            await m.run("orders-0: Kafka has an open transaction", finish=True)
            await transaction.abort()
    await transactions_ended(m.old)
    async with m.old.consumer("orders", group_id="billing") as consumer:
        await consumer.getone()
        await m.run("group billing: it still has members", finish=True)
    [topic] = (await Remote(m.old).metadata()).topics
    request = ResetOffsetsRequest(b"jobs", [ResetPartition(topic.topic_id, 0, 1)], share=True)
    await Remote(m.old).call(apis.RESET_OFFSETS, request)
    await m.run("group jobs: the share group has unfinished jobs in orders-0", finish=True)
    assert await m.closed() == {"orders"}
    await m.run(finish=True, allow_unfinished_jobs=True)
    await m.assert_equal()
    assert [record.value for record in (await contents(m.new))[2][3:]] == [b"committed"]


async def test_a_change_at_the_last_moment_keeps_the_topics_closed(m, monkeypatch):
    old, new = m.old.admin, m.new.admin
    for problem, change in (
        ("orders-0: Kafka has new records", lambda: produce(m.old, "d")),
        ("group billing: its offsets changed", lambda: old.reset_group_offsets("billing", {ORDERS: 3})),
        ("orders: its partitions or", lambda: old.alter_topics({"orders": {"num_partitions": 2}})),
        ("orders: its partitions or", lambda: old.alter_configs("orders", {"retention.ms": -1})),
        ("orders: its partitions or", lambda: new.alter_configs("orders", {"retention.ms": "30d"})),
        ("late: the topic was created", lambda: old.create_topics(["late"])),
    ):
        after(monkeypatch, "write_offsets", change)
        await m.run(problem, finish=True)
        assert await m.closed() == {"orders"}
    await m.run(finish=True)
    await m.assert_equal()


async def test_a_run_can_be_interrupted_after_any_step(m, monkeypatch):
    async def interrupt():
        raise Interrupted

    await m.old.admin.alter_configs("orders", {"cleanup.policy": "compact"})
    for step in "prepare", "append", "delete", "append", "append", "write_offsets", "open":
        m.clock.advance(86_400 if step == "delete" else 1)
        after(monkeypatch, step, interrupt)
        with pytest.raises(Interrupted):
            await m.run(finish=True)
    await m.run(finish=True)
    await m.assert_equal()


async def test_a_copy_that_outlasts_the_tombstones_is_repeated(m, monkeypatch):
    async def take_a_day():
        m.clock.advance(86_400)

    await m.old.admin.alter_configs("orders", {"cleanup.policy": "compact"})
    after(monkeypatch, "append", take_a_day)
    await m.run("orders: copying outlasted delete.retention.ms", finish=True)
    assert (await m.run(finish=True)).report.copied_records == 3
    await m.assert_equal()


async def test_a_new_leader_that_has_dropped_a_tombstone_does_not_bring_its_key_back(m, monkeypatch):
    """The second leader lacks the value at offset 0 and its tombstone at offset 3."""
    await m.old.admin.alter_configs("orders", {"cleanup.policy": "compact"})
    await produce(m.old, "a", None)
    await produce(m.old, "e")
    epoch = 100

    async def describe_logs(source, epochs):
        found = await logs.describe_logs(source, epochs)
        return {tp: log._replace(leader=log.leader._replace(epoch=epoch)) for tp, log in found.items()}

    async def fetch(source, leaders, offsets, reserve, fraction):
        if leaders[ORDERS].epoch != epoch:
            raise errors.NotAvailable("fenced")
        offset = offsets[ORDERS] + (epoch > 100 and offsets[ORDERS] in (0, 3))
        return await logs.fetch(source, {ORDERS: source.leader(ORDERS)}, {ORDERS: offset}, reserve)

    async def fail_over():
        nonlocal epoch
        epoch += 1

    monkeypatch.setattr("flyq.kafka_import.copier.describe_logs", describe_logs)
    monkeypatch.setattr("flyq.kafka_import.copier.fetch", fetch)
    after(monkeypatch, "append", fail_over)
    await m.run("orders: Kafka's leader changed", finish=True)
    await m.run(finish=True)
    assert [record.key for record in (await contents(m.new))[2]] == [b"b", b"c", b"e"]


@pytest.mark.parametrize("interrupted_after", [None, "append", "delete"])
async def test_a_tombstone_that_was_dropped_between_runs_does_not_bring_its_key_back(m, monkeypatch, interrupted_after):
    """The settings of both runs allow no compaction, but the second lacks offset 0 and its tombstone at offset 3."""

    async def fetch(source, leaders, offsets, *arguments):
        return await logs.fetch(source, leaders, {ORDERS: offsets[ORDERS] + (offsets[ORDERS] in (0, 3))}, *arguments)

    async def interrupt():
        raise Interrupted

    await m.run()
    await produce(m.old, "a", None)
    await produce(m.old, "e")
    monkeypatch.setattr("flyq.kafka_import.copier.fetch", fetch)
    if interrupted_after:
        after(monkeypatch, interrupted_after, interrupt)
        with pytest.raises(Interrupted):
            await m.run(finish=True)
    job = await m.run(finish=True)
    warning = "orders is copied again, because Kafka has compacted new records before they were copied"
    assert job.report.warnings == ([] if interrupted_after == "delete" else [warning])
    assert [record.key for record in (await contents(m.new))[2]] == [b"b", b"c", b"e"]
    assert (await m.new.admin.group_offsets("billing"))[ORDERS].offset == 2


async def test_keys_keep_their_partitions(m, monkeypatch):
    async def interrupt():
        raise Interrupted

    async def partitioners():
        topics = await m.new.admin.describe_topics(list(placed))
        return [topic.configs["partitioner"].value for topic in topics.values()]

    placed = {"java": "kafka-murmur2", "rd": "kafka-crc32", "none": "round-robin", "own": "kafka-murmur2"}
    await m.old.admin.create_topics({name: {"num_partitions": 3} for name in placed})
    for name, partitioner in placed.items():
        await produce_keys(m.old, name, partitioner)
    await m.run(select_topics=lambda names: ["own"], configs={"partitioner": "key-hash"})
    after(monkeypatch, "set_partitioner", interrupt)
    with pytest.raises(Interrupted):
        await m.run()
    [warning] = (await m.run()).report.warnings
    assert warning.startswith("none: no known hash matches all 40 sampled key(s)")
    assert await partitioners() == ["kafka-murmur2", "kafka-crc32", "sticky-key-hash", "key-hash"]

    await produce_keys(m.old, "java", "kafka-crc32")
    await m.new.admin.alter_configs("none", {"partitioner": "round-robin"})
    [warning] = (await m.run(finish=True)).report.warnings
    assert warning.startswith("java: no known hash")
    assert await partitioners() == ["kafka-murmur2", "kafka-crc32", "round-robin", "key-hash"]


async def test_keys_from_sarama_keep_their_partitions(m):
    await m.old.admin.create_topics({"go": {"num_partitions": 6}})
    await produce_keys(m.old, "go", "kafka-fnv1a")
    assert not (await m.run(finish=True)).report.warnings
    await produce_keys(m.new, "go", "")
    for number in range(6):
        old, new = [[record.key for record in (await contents(side, "go", number))[2]] for side in (m.old, m.new)]
        assert new == old * 2


async def test_broker_settings_are_carried_over_or_listed(m, monkeypatch):
    def respond(request, response):
        [result] = response.results
        result.error_code, result.configs = code, [ConfigEntry("offsets.retention.minutes", "129600", config_source=4)]

    edit_responses(monkeypatch, DescribeConfigsResponse, respond)
    code = Code.CLUSTER_AUTHORIZATION_FAILED
    assert "if offsets.retention.minutes is over 7 days" in (await m.run()).report.warnings[0]
    code = 0
    assert [item.name for item in (await m.run(finish=True)).report.omissions] == ["offsets.retention.minutes=129600"]
    assert [group.configs for group in (await Remote(m.new).metadata()).groups] == [
        {"offsets.retention.ms": "7776000000"}
    ]


async def test_slow_and_failing_tiered_storage(m, monkeypatch):
    def respond(request, response):
        [result] = response.responses[0].partitions
        if request.max_bytes > 2**19:
            result.records = b""
        elif next(failures, False):
            result.error_code = Code.UNKNOWN_SERVER_ERROR

    monkeypatch.setattr(logs, "FETCH_BYTES", 4 * 2**20)
    monkeypatch.setattr("flyq.kafka_import.source.cluster._MAX_DELAY_SECONDS", 0)
    edit_responses(monkeypatch, FetchResponse, respond)
    await m.old.admin.create_topics(["__remote_log_metadata"])
    failures = iter([True] * 100)
    await m.run("orders-0: cannot read offset 0 in Kafka: UNKNOWN_SERVER_ERROR")
    failures = iter([True] * 2)
    assert [topic.name for topic in (await m.run(finish=True)).topics] == ["orders"]
    assert await contents(m.new) == await contents(m.old)


@pytest.mark.parametrize("start", [2, 3])
async def test_the_log_start_overtakes_a_running_copy(m, monkeypatch, start):
    after(monkeypatch, "append", lambda: m.old.admin.delete_records({ORDERS: start}))
    await m.run(finish=True)
    await m.assert_equal()


async def test_a_copy_that_may_differ_is_refused(m, monkeypatch):
    await m.run()
    state = json.loads(m.state.read_text())
    [[topic]] = map(dict.values, state["clusters"].values())
    topic["epochs"]["0"].append([7, 2])  # as if the last record had come from a leader whose log is lost
    m.state.write_text(json.dumps(state))
    await m.run("orders-0: Kafka has truncated its log", finish=True)
    m.state.unlink()
    await m.run("orders: the state file lacks this topic", finish=True)

    async def disappear():
        await m.old.admin.delete_topics(["orders"])
        m.kafka._timeout = 0.1

    await m.new.admin.delete_topics(["orders"])
    after(monkeypatch, "append", disappear)
    with pytest.raises(errors.FlyqError, match="orders-0") as raised:
        await m.run()
    assert raised.value.retriable
    await m.old.admin.create_topics(["orders"])
    await m.run("orders: FlyQ has a topic of this name that was imported", finish=True)
    assert await m.closed() == {"orders"}


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize("side", ["source", "destination"])
async def test_a_leader_is_killed_midway(m, tmp_path, monkeypatch, side):
    async def fail_over():
        await cluster.in_sync()
        await (await cluster.leader("orders")).kill()

    async with (
        ProcessCluster(tmp_path / "cluster", shim=False, kafka=True) as cluster,
        flyq.connect(cluster.bootstrap, request_timeout_ms=60_000) as client,
    ):
        if side == "source":
            m.source, m.old = cluster.kafka_bootstrap, client
            await client.admin.create_topics({"orders": {"num_partitions": 3}})
            await produce(client, "abc")
            await client.admin.reset_group_offsets("billing", {ORDERS: 1})
        else:
            m.new = client
        after(monkeypatch, "append", fail_over)
        await m.run(finish=True)
        await m.assert_equal()


async def test_logins(tmp_path):
    server = issue_node(key_stores.AUTHORITY, Identity("stores", 1), datetime.now(UTC), ["127.0.0.1"])
    for name, data in (key_stores.stores() | {"server.pem": b"".join(server)}).items():
        (tmp_path / name).write_bytes(data)
    pair, ca, password = str(tmp_path / "server.pem"), str(tmp_path / "trust.pem"), "a long pässword"
    tls = {"security.protocol": "SSL", "ssl.truststore.location": ca}
    sasl = tls | {"security.protocol": "SASL_SSL", "sasl.username": "ann", "sasl.password": password}

    async def topics(properties, host="127.0.0.1"):
        address = broker.kafka_address.replace("127.0.0.1", host)
        with closing(Source(parse_bootstrap(address), load_security(properties), TIMEOUT)) as source:
            await source.connect()
            return source.topics

    listen = ListenSection(port=0, certificate=pair, key=pair, client_authority=ca)
    async with kafka_broker(tmp_path, listen=listen) as broker:
        async with flyq.connect(broker.address, ssl=client_tls(ca)) as client:
            await client.admin.create_topics(["orders"])
            await client.admin.create_user("ann", password)
            await client.admin.create_user("java", password.encode().decode("latin-1"))
            for user in "ann", "java":
                await client.admin.alter_acls([Acl(f"User:{user}", Operation.ALL, ResourceKind.ALL, "*")])
        async with flyq.connect(broker.address, ssl=client_tls(ca), user="ann", password=password) as client:
            await client.admin.enforce_acls(True)
        for kind in "pem", "p12", "jks":
            stores = {f"ssl.{use}store.location": f"{tmp_path}/{use}.{kind}" for use in ("trust", "key")}
            passwords = {f"ssl.{use}store.password": key_stores.PASSWORD for use in ("trust", "key")}
            assert "orders" in await topics(tls | stores | passwords)
        for mechanism in "PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512":
            sasl["sasl.mechanism"] = mechanism
            assert "orders" in await topics(sasl)
        assert "orders" in await topics(sasl | {"ssl.endpoint.identification.algorithm": ""}, "localhost")
        assert "orders" in await topics(sasl | {"sasl.username": "java"})
        for arguments, message in (
            ((sasl, "localhost"), "Hostname mismatch"),
            (({"security.protocol": "SSL"},), "not trusted"),
            (({},), "security.protocol"),
            ((sasl | {"sasl.password": "wrong"},), "refused the login"),
        ):
            with pytest.raises(errors.FlyqError, match=message):
                await topics(*arguments)


async def test_an_import_uses_no_leader_epoch_or_producer_id_of_kafka(m):
    await m.run(finish=True)
    await produce(m.new, "new")
    assert await end_of_epoch(m.new, 5000) == 3
    assert await new_producer_id(m.new) > 2**32
