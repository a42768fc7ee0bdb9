"""`flyq dead-letters`, and the reports of waiting letters."""

from __future__ import annotations

import asyncio
import json
import random
import re
import select
import subprocess
import sys
import time
import urllib.request
from unittest.mock import AsyncMock
from urllib.parse import quote

import pytest

from flyq import Retry, connect, sync
from flyq.broker.services.dead_letters import audience, handlers, plan, reading, settling
from flyq.broker.services.dead_letters.transaction import Transaction
from flyq.cli.dead_letters import command
from flyq.client.admin import dead_letters as admin
from flyq.dead_letters.reading import LetterReader
from flyq.model.dead_letters import skips_replay
from flyq.model.errors import NotAvailable, OffsetOutOfRange
from flyq.model.ids import TopicPartition
from flyq.testing import FlyqBroker
from tests.support.brokers.pages import page
from tests.support.commands import START_SECONDS, environment

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def address():
    """The broker runs in this process, so that tests can make it fail."""
    with FlyqBroker() as broker:
        yield broker.bootstrap_servers


@pytest.fixture
def dlq(flyq, topic):
    assert flyq("admin", "topics", "create", f"{topic}.failed", "-p", 2).code == 0
    return f"{topic}.failed"


@pytest.fixture
def letters(address, topic, dlq):
    """Twelve letters with the values 0 to 11, each followed by a transaction marker. Every third has a KeyError."""
    with sync.connect(address) as client, client.producer(transactional_id=dlq) as producer:
        for n in range(12):
            error = b"OSError" if n % 3 else b"KeyError"
            headers = {"own": b"1", "flyq-topic": topic.encode(), "flyq-partition": b"2", "flyq-error": error}
            with producer.transaction():
                producer.send(dlq, b"%d" % n, key=b"k%d" % n, headers=headers, partition=n // 8)


def waiting(flyq, dlq, *filters):
    listed = json.loads(flyq("dead-letters", "list", dlq, *filters, "--format", "json").out)
    return [int(letter["value"]) for letter in listed["letters"]]


def written(flyq, topic, form="%v\\n"):
    return flyq("consume", topic, "-o", "start", "-e", "-f", form).out.decode().splitlines()


def get(address, path):
    with urllib.request.urlopen(f"http://{address}{path}", timeout=START_SECONDS) as response:
        return response.read().decode()


def wait_for_count(address, dlq, count):
    deadline = time.monotonic() + START_SECONDS
    while True:
        found = {row["topic"]: row["waiting"] for row in json.loads(get(address, "/v1/dead-letters"))["topics"]}
        if found.get(dlq) == count:
            return found
        assert time.monotonic() < deadline, found


def test_filters_leave_the_other_letters_waiting(flyq, address, topic, dlq, letters):
    wait_for_count(address, dlq, 12)
    assert b"would replay 4 of 12" in flyq("dead-letters", "replay", dlq, "--error", "Key", "--dry-run").out
    assert written(flyq, topic) == []
    assert flyq("dead-letters", "replay", dlq, "--error", "Key", "-y") == (0, b"replayed 4 of 12 letters\n", "")
    assert written(flyq, topic, "%p %k %v %h\\n") == [f"2 k{n} {n} own=1" for n in (0, 3, 6, 9)]
    assert flyq("dead-letters", "discard", dlq, "0:8", "-y").code == 0
    assert flyq("dead-letters", "discard", dlq, "--key", "k11", "-y").code == 0
    assert waiting(flyq, dlq) == waiting(flyq, dlq, "--since=1h", "--header=own=1") == [1, 2, 5, 7, 8, 10]
    for other in ("--until=1h", "--source=x", "--group=x", "--error-type=Error", "--header=own=2"):
        assert waiting(flyq, dlq, other) == []

    listed = json.loads(get(address, f"/v1/dead-letters/{dlq}?limit=2"))
    assert [(row["error_type"], row["waiting"]) for row in listed["errors"]] == [("OSError", 6)]
    assert ([row["key"] for row in listed["letters"]], listed["more"]) == (["k10", "k8"], False)
    records = json.loads(get(address, f"/v1/topics/{dlq}/records?dead_letters=1"))["records"]
    assert sorted(int(record["value"]) for record in records if record["waiting"]) == [1, 2, 5, 7, 8, 10]
    assert topic not in wait_for_count(address, dlq, 6)
    metrics = get(address, "/metrics")
    assert f'flyq_dead_letters_waiting{{partition="0",topic="{dlq}"}} 4.0' in metrics
    assert 'flyq_consumer_group_lag{group="flyq-dead-letters"' not in metrics
    assert b"6 dead letters are waiting" in flyq("doctor", "--format", "json").out
    assert "6 dead letters are waiting" in get(address, "/v1/cluster/health?lag=1")
    assert dlq.encode() in flyq("dead-letters", "list").out

    for selection in ("--count=1", "--all", "--all"):
        assert flyq("dead-letters", "replay", dlq, selection, "-y").code == 0
    assert sorted(map(int, written(flyq, topic))) == [0, 1, 2, 3, 5, 6, 7, 8, 9, 10]
    wait_for_count(address, dlq, 0)
    flyq("admin", "groups", "reset-offsets", "flyq-dead-letters", dlq, "--to-earliest", "-y")
    assert len(waiting(flyq, dlq)) == 12
    assert "wait again" in flyq("admin", "groups", "delete", "flyq-dead-letters", "--dry-run").err


def test_a_name_selects_exactly_its_letters(flyq, address, topic, dlq):
    names = [
        b"send",
        b"send",
        b"send",
        b"send_all",
        b"send\x00\x1b[2J",
        rb"send\x00\x1b[2J",
        b"--all",
        None,
        b"\xff" * 99,
    ]
    with sync.connect(address) as client, client.producer() as producer:
        for n, name in enumerate(names):
            headers = {"flyq-name": name, "flyq-topic": topic, "flyq-error": "OSError: x" if n else "KeyError: y"}
            producer.send(dlq, b"%d" % n, headers=headers, partition=0)
    table = flyq("dead-letters", "list", dlq).out.decode()
    assert [line.split() for line in table.splitlines()[:2]] == [["NAME", "ERROR", "WAITING"], ["send", "OSError", "2"]]
    assert "\x1b" not in table and "\nsend\\x00\\x1b[2J " in table
    assert flyq("dead-letters", "show", dlq, "0:0").out.split()[:2] == [b"name", b"send"]
    for mistake in (["--name="], ["--name=send", "--unnamed"], ["--name=send\x1b"], ["--name", "s" * 256]):
        assert flyq("dead-letters", "discard", dlq, *mistake, "-y").code == 2

    listed = json.loads(get(address, f"/v1/dead-letters/{dlq}"))
    assert [(row["error_type"], row["waiting"]) for row in listed["errors"]] == [("OSError", 8), ("KeyError", 1)]
    assert flyq("dead-letters", "replay", dlq, "--name=send", "--error-type=KeyError", "-y").code == 0
    assert written(flyq, topic, "%v %h\\n") == ["0 flyq-name=send"]
    left = set(range(1, 9))
    for row in (row for row in listed["failures"] if row["error_type"] == "OSError"):
        shown = json.loads(get(address, f"/v1/dead-letters/{dlq}?name={quote(row['name'])}"))["letters"]
        assert len(shown) == row["waiting"]
        assert (
            flyq(
                "dead-letters", "discard", dlq, *(["--name", row["name"]] if row["name"] else ["--unnamed"]), "-y"
            ).code
            == 0
        )
        left -= {letter["offset"] for letter in shown}
        assert waiting(flyq, dlq) == sorted(left)
    assert not left


def test_show_has_the_handlers_traceback(flyq, address, topic, dlq):
    async def charge(record):
        raise ValueError("no \x1b[31mcurrency")

    async def fail():
        async with connect(address) as client, client.consumer(dlq, auto_offset_reset="earliest") as reader:
            async with client.consumer(topic, group_id="billing", auto_offset_reset="earliest") as consumer:
                run = asyncio.create_task(consumer.run(charge, retry=Retry(1), dead_letter_topic=dlq))
                letter = await reader.getone()
            await run
            return letter.partition

    flyq("produce", topic, "order", "-p", 1)
    shown = flyq("dead-letters", "show", dlq, f"{asyncio.run(fail())}:0").out.decode()
    for part in (f"{topic}-1 offset 0", "billing", "waiting", "value     order", "in charge\n"):
        assert part in shown
    assert "\x1b" not in shown + flyq("dead-letters", "list", dlq).out.decode()


def test_mistakes_change_nothing(flyq, topic, dlq, letters):
    flyq("produce", topic, "x")
    for arguments, message in {
        f"discard {dlq} -y": "IDs, filters or --all",
        f"discard {dlq}": "IDs, filters or --all, and pass --yes",
        f"discard {dlq} --error= -y": "would match every letter",
        f"discard {dlq} --all": "Pass --yes",
        f"discard {dlq} 7 -y": "PARTITION:OFFSET",
        f"discard {dlq} 0:1 -y": "0:1 is not a waiting letter",
        f"discard {topic} --all -y": "has dead-letter headers",
        f"replay {dlq} --all --to mistyped -y": "mistyped",
        f"replay {dlq} --all --to {dlq} -y": "itself",
        f"replay {dlq} --all --to {topic} --only-failed-groups -y": "cannot be used with --to",
        f"replay {dlq} --all --only-failed-groups -y": "does not name its group",
        f"show {dlq} 0:1": "has no record 0:1",
        f"show {dlq} 0:99": "has no record 0:99",
    }.items():
        result = flyq("dead-letters", *arguments.split())
        assert result.code and message in result.err, arguments
    assert len(waiting(flyq, dlq)) == 12


def test_letters_of_kafka_share_groups(flyq, address, topic, dlq):
    with sync.connect(address) as client, client.producer() as producer:
        producer.send(topic, b"original", key=b"k", headers={"own": b"1"}, partition=0)
        for value, offset in ((None, 0), (None, 50), (b"copy", 0)):
            facts = {
                "topic": topic,
                "partition": 0,
                "offset": offset,
                "group": "g",
                "delivery.count": 5,
                "message": "m",
            }
            headers = {f"__dlq.errors.{name}": str(fact).encode() for name, fact in facts.items()}
            producer.send(dlq, value, headers=headers, partition=0)
    result = flyq("dead-letters", "replay", dlq, "-g", "g", "-y")
    assert result.code == 3
    assert "0:1 stays waiting: it has no copy" in result.err
    assert written(flyq, topic, "%k|%v|%h\\n") == ["k|original|own=1", "k|original|own=1", "|copy|"]
    [left] = json.loads(flyq("dead-letters", "list", dlq, "--format", "json").out)["letters"]
    assert (left["source_offset"], left["attempts"], left["error"]) == (50, 5, "m")


def fail_the_second_commit(monkeypatch):
    commit, calls = Transaction.commit, []

    async def failing(self, *arguments):
        calls.append(self)
        if len(calls) == 2:
            raise NotAvailable("interrupted")
        return await commit(self, *arguments)

    monkeypatch.setattr(Transaction, "commit", failing)


def test_an_interrupted_replay_continues(flyq, topic, dlq, letters, monkeypatch):
    monkeypatch.setattr(settling, "TRANSACTION_RECORDS", 2)
    fail_the_second_commit(monkeypatch)
    errors = flyq("dead-letters", "replay", dlq, "--all", "-y").err
    assert "stopped after 2 confirmed letters" in errors and "interrupted (at 0:4 to 0:6)" in errors
    assert flyq("dead-letters", "replay", dlq, "--all", "-y").code == 0
    assert list(map(int, written(flyq, topic))) == list(range(12))


def test_a_large_selection_takes_several_requests(flyq, address, topic, dlq, monkeypatch):
    monkeypatch.setattr(admin.dl, "MAX_LETTERS_PER_REQUEST", 5)
    monkeypatch.setattr(command, "MAX_LETTERS_PER_REQUEST", 5)
    monkeypatch.setattr(settling, "TRANSACTION_RECORDS", 2)
    monkeypatch.setattr(handlers, "REQUEST_SECONDS", 0)
    store_offsets(flyq, "b", topic)
    fail(address, topic, dlq, *(("a", n, 0) for n in range(0, 12, 2)), *(("b", n, 1) for n in range(12)))
    options = "dead-letters", "replay", dlq, "--all", "--all-groups"
    assert flyq(*options, "--dry-run").out.endswith(b"would replay 18 of 18 letters as 12 records\n")
    assert flyq(*options, "-y").out == b"replayed 18 of 18 letters as 12 records\n"
    assert list(map(int, written(flyq, topic))) == list(range(12))


def test_a_pipe_into_a_mistyped_topic_commits_nothing(flyq, spawn, address, topic, dlq, letters):
    for destination, code in (("mistyped", 4), (topic, 0)):
        consumer = spawn("consume", dlq, "-g", dlq, "-o", "start", "-e", "-b", address)
        assert select.select([consumer.stdout], [], [], START_SECONDS)[0]
        produce = [sys.executable, "-m", "flyq", "produce", destination, "-b", address]
        with consumer.stdout:
            assert subprocess.run(produce, stdin=consumer.stdout, env=environment(), check=False).returncode == code
        consumer.wait(START_SECONDS)
        assert b"even if its reader then fails" in consumer.stderr.read()
    assert sorted(map(int, written(flyq, topic))) == list(range(12))


def fail(address, topic, dlq, *failures):
    """Write a letter for each (group, source offset, partition of the letter). Its value is the source offset."""
    with sync.connect(address) as client, client.producer() as producer:
        for group, offset, partition, *changes in failures:
            facts = {"topic": topic, "partition": 0, "offset": offset, "timestamp": 5, "group": group, **dict(changes)}
            headers = {f"flyq-{name}": str(fact).encode() for name, fact in facts.items()}
            producer.send(dlq, b"%d" % facts.get("value", offset), headers=headers, partition=partition)


def store_offsets(flyq, group, topic):
    assert flyq("admin", "groups", "reset-offsets", group, topic, "--to-earliest", "-y").code == 0


@pytest.mark.parametrize(("options", "code"), [("--all --only-failed-groups", 3), ("0:1", 0)])
def test_the_letters_of_a_deleted_group_stay_waiting(flyq, address, topic, dlq, options, code):
    store_offsets(flyq, topic, topic)
    fail(address, topic, dlq, ("deleted", 0, 0), (topic, 0, 0), ("deleted", 1, 0))
    result = flyq("dead-letters", "replay", dlq, *options.split(), "-y")
    assert (waiting(flyq, dlq), written(flyq, topic), result.code) == ([0, 1], ["0"], code)
    assert (
        flyq("dead-letters", "replay", dlq, "-g", "deleted", "--all-groups", "-y").out == b"replayed 2 of 2 letters\n"
    )


@pytest.mark.parametrize("choice", ["--only-failed-groups", "--all-groups"])
def test_a_replay_for_other_groups_needs_a_choice(flyq, address, topic, dlq, choice):
    failed, healthy = f"{topic}-shipping", f"{topic}-billing"
    for group in failed, healthy:
        store_offsets(flyq, group, topic)
    fail(address, topic, dlq, (failed, 0, 0))
    for options in [], ["--to", topic]:
        refused = flyq("dead-letters", "replay", dlq, "--all", "-y", *options)
        assert refused.code == 2 and f"again: {healthy} (1 record); nothing was replayed" in refused.err
    assert (waiting(flyq, dlq), written(flyq, topic)) == ([0], [])
    assert flyq("dead-letters", "replay", dlq, "--all", "-y", choice).code == 0
    assert written(flyq, topic) == ["0"]


def test_a_replay_is_refused_if_the_groups_are_unavailable(flyq, address, topic, dlq, monkeypatch):
    fail(address, topic, dlq, ("a", 0, 0))
    monkeypatch.setattr(audience, "_describe_all", AsyncMock(side_effect=NotAvailable("no controller")))
    refused = flyq("dead-letters", "replay", dlq, "--all", "-y")
    assert refused.code and "cannot check which groups" in refused.err
    assert written(flyq, topic) == []
    assert flyq("dead-letters", "replay", dlq, "--all", "-y", "--all-groups").code == 0


def test_a_record_that_failed_in_two_groups_is_written_once_and_in_order(flyq, address, topic, dlq, monkeypatch):
    fail(address, topic, dlq, ("a", 2, 0), ("b", 1, 0), ("a", 3, 0), ("b", 2, 1), ("b", 3, 1), ("a", 1, 1), ("a", 1, 1))
    store_offsets(flyq, "b", topic)
    monkeypatch.setattr(settling, "TRANSACTION_RECORDS", 1)
    monkeypatch.setattr(reading, "KEPT_BYTES", 200)
    fail_the_second_commit(monkeypatch)
    assert "stopped after 3 confirmed" in flyq("dead-letters", "replay", dlq, "--all", "-y").err
    result = flyq("dead-letters", "replay", dlq, "-g", "a", "-y")
    assert result.out == b"replayed 4 of 4 letters as 2 records\n" and "are included (2)" in result.err
    assert (written(flyq, topic), waiting(flyq, dlq)) == (["1", "2", "3"], [])


def test_a_transaction_grows_until_its_state_can_be_stored(flyq, address, topic, dlq, monkeypatch):
    fail(address, topic, dlq, *((group, offset, 0) for group in "ab" for offset in range(3)))
    monkeypatch.setattr(settling, "TRANSACTION_RECORDS", 1)
    monkeypatch.setattr(plan, "MAX_OFFSET_METADATA", 0)
    assert flyq("dead-letters", "replay", dlq, "--all", "-y").out == b"replayed 6 of 6 letters as 3 records\n"


def test_different_records_from_one_offset_are_all_replayed(flyq, address, topic, dlq):
    """A recreated topic reuses offsets."""
    fail(address, topic, dlq, ("a", 0, 0), ("b", 0, 0, ("timestamp", 6)), ("b", 0, 0, ("value", 9)))
    assert flyq("dead-letters", "replay", dlq, "--all", "-y").code == 0
    assert written(flyq, topic) == ["0", "0", "9"]


def test_a_brokers_letter_and_a_handlers_letter_share_a_replay(flyq, address, topic, dlq):
    with sync.connect(address) as client, client.producer() as producer:
        producer.send(topic, b"0", partition=0, timestamp=5)
        facts = {"topic": topic, "partition": "0", "offset": "0", "group": "java"}
        producer.send(dlq, None, headers={f"__dlq.errors.{name}": fact for name, fact in facts.items()}, partition=0)
    fail(address, topic, dlq, ("a", 0, 1))
    assert flyq("dead-letters", "replay", dlq, "--all", "-y").out == b"replayed 2 of 2 letters as 1 record\n"


def test_a_replay_to_another_topic_leaves_the_letters_of_other_groups(flyq, address, topic, dlq):
    fail(address, "source", dlq, ("a", 0, 0), ("b", 0, 0))
    assert flyq("dead-letters", "replay", dlq, "-g", "a", "--to", topic, "-y").code == 0
    assert waiting(flyq, dlq) == waiting(flyq, dlq, "-g", "b") == [0]


@pytest.mark.parametrize("timestamps", ["CreateTime", "LogAppendTime"])
def test_the_preview_and_an_addressed_replay(flyq, address, topic, dlq, timestamps):
    a, b, c = groups = [f"{topic}-{name}" for name in "abc"]
    flyq("produce", topic, "first", "-p", 1)
    for group in groups:
        flyq("consume", topic, "-g", group, "-o", "start", "-e")
    fail(address, topic, dlq, (a, 0, 0), (b, 0, 1), (a, 1, 0), ("renamed", 0, 0))
    preview = ("dead-letters", "replay", dlq, "--all", "--dry-run")
    assert f"also receive the replay: {b} (1 record), {c} (2 records)\n" in flyq(*preview).out.decode()
    assert json.loads(flyq(*preview, "--format", "json").out)["other_groups"] == {b: 1, c: 2}
    addressed = flyq(*preview, "--only-failed-groups")
    assert b"Kafka clients" in addressed.out and "group renamed no longer reads" in addressed.err

    with sync.connect(address) as client, client.consumer(topic, auto_offset_reset="earliest") as reader:
        client.admin.alter_topics({topic: {"set": {"message.timestamp.type": timestamps}}})
        reader.getone()
        for group in (a, b):
            assert flyq("dead-letters", "replay", dlq, "-g", group, "--only-failed-groups", "-y").code == 0
        assert [
            [
                group
                for group in groups
                if not skips_replay(group.encode(), r.headers, topic, r.timestamp, r.key, r.value)
            ]
            for r in (reader.getone() for _ in range(3))
        ] == [[a], [a], [b]]
    assert waiting(flyq, dlq) == [0]


def test_retention_gives_notice(flyq, address, topic, dlq):
    async def start_queue():
        async with connect(address) as client, client.producer() as producer:
            for name, days, headers in ((topic, 4, {}), (dlq, 8, {"flyq-topic": topic})):
                timestamp = int(time.time() - days * 86_400) * 1000
                await producer.send_and_wait(name, b"v", headers=headers, timestamp=timestamp)
            async with client.worker(topic, group_id=topic) as worker:
                await anext(aiter(worker))

    asyncio.run(start_queue())
    texts = "the oldest unfinished job has used 57%", "can remove the oldest dead letter at any moment"
    for text in texts:
        asyncio.run(page(address, "/v1/cluster/health?lag=1", text))
    findings = {it["code"]: it for it in json.loads(flyq("doctor", "--format", "json").out)["findings"]}
    assert [
        (findings[code]["what"], findings[code]["severity"]) for code in ("jobs-expiring", "dead-letters-expiring")
    ] == [(f"queue {topic}", "warning"), (f"topic {dlq}", "error")]
    assert re.search(rf'flyq_queue_retention_ratio.*"{topic}"}} 0.57', metrics := get(address, "/metrics"))
    assert re.search(rf'flyq_dead_letters_retention_ratio.*"{dlq}"}} 1.14', metrics)
    assert f'flyq_dead_letters_removed_total{{topic="{dlq}"}} 0.0' in metrics
    for name in (topic, dlq):
        assert flyq("admin", "topics", "alter", name, "-c", "retention.ms=-1", "-c", "retention.bytes=-1").code == 0


def test_commands_compare_the_stored_bytes_of_keys_and_headers(flyq, address, topic, dlq):
    with sync.connect(address) as client, client.producer() as producer:
        for n, name in enumerate(["Möller", "Müller"]):
            text = json.dumps([name]).encode()
            producer.send(dlq, b"%d" % n, key=text, headers={"who": text, "flyq-topic": topic.encode()})
    filters = ("--key", '["Müller"]', "--header", 'who=["Müller"]')
    assert waiting(flyq, dlq, *filters) == []
    assert flyq("tail", dlq, *filters).out == b""
    assert waiting(flyq, dlq, "--key", text.decode(), "--header", f"who={text.decode()}") == [1]


@pytest.mark.parametrize("low", [2, 3])
async def test_reads_continue_when_their_records_are_deleted(address, dlq, low):
    tp = TopicPartition(dlq, 0)
    async with connect(address) as client, client.consumer(auto_offset_reset="none") as consumer:
        async with client.producer() as producer:
            for _ in range(3):
                await producer.send_and_wait(dlq, random.randbytes(100_000), partition=0)
        newest = consumer.backwards(3, tp)
        assert (await anext(newest)).offset == 2
        await client.admin.delete_records({tp: low})
        assert [record async for record in newest] == []
        reader = LetterReader(client, print)
        assert [it.offset async for it in reader.read_range(consumer, tp, 0, 3)] == list(range(low, 3))
        assert [it async for it in reader.read_range(consumer, tp, 0, 1)] == []
        with pytest.raises(OffsetOutOfRange, match=f"watermark of partition {tp} is 3"):
            await client.admin.delete_records({tp: 9})


def test_a_replay_fails_if_its_letters_are_deleted_meanwhile(flyq, address, topic, dlq, monkeypatch):
    with sync.connect(address) as client, client.producer() as producer:
        for value in (b"0", b"1"):
            producer.send(dlq, value, partition=0, headers={"flyq-topic": topic.encode()})

    send = command._send

    async def delete_and_send(client, *arguments):
        await client.admin.delete_records({TopicPartition(dlq, 0): 1})
        return await send(client, *arguments)

    monkeypatch.setattr(command, "_send", delete_and_send)
    done = flyq("dead-letters", "replay", dlq, "--all", "--to", topic, "-y")
    assert done.code != 0
    assert "0:0 was deleted meanwhile" in done.err
