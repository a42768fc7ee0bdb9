"""`flyq admin groups pause`, `resume` and `reset-offsets` with running workers."""

import asyncio
import json
import urllib.request
from urllib.error import HTTPError

import pytest

from flyq import Retry, connect, sync
from flyq.health.codes import GROUP_PAUSED
from flyq.host.ports import free_ports
from tests.support.commands import environment, read_line, start
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.slow

HANDLER = """
import os, time

def handle(record):
    with open("handled", "a") as file:
        print(record.offset, file=file)
    while record.value == b"poison" and not os.path.exists("cured"):
        time.sleep(0.05)
"""


class Service:
    """A `flyq worker` that reads the first partition of a topic, and the commands for its group."""

    def __init__(self, flyq, address, topic, directory):
        self.flyq, self.address, self.topic, self.group, self.directory = flyq, address, topic, topic, directory
        self.process, self.port = None, free_ports(1)[0]
        (directory / "app.py").write_text(HANDLER)
        (directory / "handled").touch()
        assert self.command("alter", "-c", "heartbeat.interval.ms=100").code == 0

    def start(self, kind):
        source = ["--drop-failed", "--queue"] if kind == "queue" else ["--topic"]
        arguments = ["worker", "app:handle", *source, self.topic, "--group", self.group, "--concurrency", "1"]
        env = environment(FLYQ_BOOTSTRAP_SERVERS=self.address)
        self.process = start(*arguments, "--listen", f"127.0.0.1:{self.port}", env=env, cwd=self.directory)

    def stop(self):
        """Return the worker's log."""
        process, self.process = self.process, None
        process.kill()
        return process.communicate()[1].decode()

    def command(self, name, *arguments):
        return self.flyq("admin", "groups", name, self.group, *arguments)

    def described(self):
        return json.loads(self.command("describe", "--format", "json").out)["groups"][0]

    def send(self, *values):
        assert self.flyq("produce", self.topic, *values, "-p", 0).code == 0

    def handled(self):
        return [int(line) for line in (self.directory / "handled").read_text().split()]

    def until_handled(self, count):
        block_until(lambda: len(self.handled()) >= count, f"{count} calls", details=lambda: str(self.handled()))

    def until_committed(self, offset):
        block_until(lambda: any(row["committed"] == offset for row in self.described()["offsets"]), "the commit")

    def is_ready(self):
        try:
            response = urllib.request.urlopen(f"http://127.0.0.1:{self.port}/readyz")
        except HTTPError as error:
            response = error
        with response:
            return response.status == 200


@pytest.fixture
def service(flyq, address, topic, tmp_path):
    service = Service(flyq, address, topic, tmp_path)
    yield service
    if service.process is not None:
        service.stop()


@pytest.mark.parametrize("kind", ["group", "queue"])
def test_a_pause_outlasts_a_deployment_and_loses_nothing(service, flyq, kind):
    service.start(kind)
    service.send("a")
    service.until_handled(1)
    assert b"would be paused" in service.command("pause", "--reason", "a try", "--dry-run").out
    assert "pauses" not in service.described()

    paused = service.command("pause", "--reason", "provider down", "--for", "1h")
    assert (paused.code, "are not affected" in paused.err) == (0, True), paused
    service.send("b", "c")
    [pause] = service.described()["pauses"]
    assert (pause["state"], pause["reason"], pause["until_ms"] - pause["since_ms"]) == (
        "paused",
        "provider down",
        3600_000,
    )
    assert b"paused" in flyq("admin", "groups", "list", service.group).out
    assert "provider down" in service.command("describe").err
    findings = json.loads(flyq("doctor", "--format", "json").out)["findings"]
    assert [(it["severity"], "provider down" in it["seen"]) for it in findings if it["code"] == GROUP_PAUSED] == [
        ("info", True)
    ]

    service.process.terminate()
    assert service.process.wait(60) == 0
    service.stop()
    service.start(kind)
    log = b""
    while b"provider down" not in log:
        log = service.process.stderr.readline()
        assert log
    block_until(service.is_ready, "the worker is ready")
    assert service.handled() == [0]

    assert b"resumed" in service.command("resume").out
    service.until_handled(3)
    assert sorted(service.handled()) == [0, 1, 2]
    assert b"not paused" in service.command("resume").out


def test_a_pause_ends_at_its_deadline(service):
    service.start("group")
    service.send("a")
    service.until_handled(1)
    assert (
        service.command("pause", service.topic, "-p", 0, "--reason", "brief", "--for", "1s", "--wait", "0s").code == 0
    )
    block_until(lambda: "pauses" not in service.described(), "the deadline")
    service.send("b")
    service.until_handled(2)


@pytest.mark.parametrize("kind", ["group", "queue"])
def test_a_running_group_is_rewound(service, kind):
    service.start(kind)
    service.send("a", "b", "c")
    service.until_committed(3)
    arguments = (service.topic, "-p", 0, "--shift-by", -2, "--format", "json")
    [row] = json.loads(service.command("reset-offsets", *arguments, "--dry-run").out)["results"]
    assert (row["result"], row["after"], "pauses" in service.described()) == ("would be reset", 1, False)
    [row] = json.loads(service.command("reset-offsets", *arguments, "--yes").out)["results"]
    assert (row["result"], row["before"], row["after"]) == ("reset", 3, 1)
    service.until_handled(5)
    assert sorted(service.handled()[3:]) == [1, 2]


@pytest.mark.parametrize(("kind", "cause"), [("group", "did not release"), ("queue", "1 job(s) did not finish")])
def test_a_handler_that_hangs_is_named_and_can_be_fenced(service, kind, cause):
    service.start(kind)
    service.send("a", "poison")
    service.until_handled(2)
    service.until_committed(1)
    waited = service.command("pause", "--reason", "look", "--wait", "2s")
    assert (waited.code != 0, "the pause is stored" in waited.err) == (True, True), waited
    assert service.described()["pauses"][0]["state"] == "pausing"
    service.command("resume")

    skip = (service.topic, "-p", 0, "--shift-by", 1, "--yes")
    refused = service.command("reset-offsets", *skip, "--wait", "3s")
    assert (refused.code, cause in refused.err, "--fence" in refused.err) == (1, True, True), refused
    described = service.described()
    assert "pauses" not in described
    assert kind == "queue" or described["members"][0]["member"] in refused.err

    fenced = service.command("reset-offsets", *skip, "--fence", "--wait", "9s")
    assert fenced.code == 0, fenced
    (service.directory / "cured").touch()
    service.send("b")
    service.until_committed(3)
    assert service.handled() == [0, 1, 2]


def test_a_skip_spares_the_record_after_one_that_has_just_succeeded(service, address):
    service.start("group")
    service.send("a", "poison", "b")
    service.until_handled(2)
    service.until_committed(1)
    arguments = ("reset-offsets", service.group, service.topic, "-p", "0", "--shift-by", "1", "--yes")
    with start("admin", "groups", *arguments, env=environment(FLYQ_BOOTSTRAP_SERVERS=address)) as command:
        block_until(lambda: "pauses" in service.described(), "the reset waits")
        (service.directory / "cured").touch()
        assert command.wait(60) == 0
    service.until_committed(3)
    assert service.handled() == [0, 1, 2]


def test_a_killed_reset_leaves_nothing_paused_or_changed(service, address):
    service.start("group")
    service.send("a", "poison")
    service.until_handled(2)
    service.until_committed(1)
    arguments = ("reset-offsets", service.group, "--to-earliest", "--yes", "--wait", "1h")
    with start("admin", "groups", *arguments, env=environment(FLYQ_BOOTSTRAP_SERVERS=address)) as command:
        block_until(lambda: "pauses" in service.described(), "the reset waits")
        command.kill()
    block_until(lambda: "pauses" not in service.described(), "the pause ends")
    (service.directory / "cured").touch()
    service.until_committed(2)
    assert service.handled() == [0, 1]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((), "--reason"),
        (("--reason", " "), "needs a reason"),
        (("--reason", "two\nlines"), "one line"),
        (("--reason", "x" * 501), "500"),
        (("--reason", "x", "-p", "0"), "-p needs a TOPIC"),
        (("--reason", "x", "--for", "0s"), "from 1 ms"),
        (("--reason", "x", "--for", "20"), "--for"),
        (("--reason", "x", "mistyped"), "no topic 'mistyped'"),
    ],
)
def test_bad_input_pauses_nothing(service, address, arguments, text):
    refused = service.command("pause", *arguments)
    assert (refused.code != 0, text in refused.err) == (True, True), refused
    with sync.connect(address) as client:
        assert client.admin.describe_groups([service.group])[service.group.encode()].pauses == []


@pytest.mark.parametrize("fails_first", [True, False], ids=["in its backoff", "in its handler"])
async def test_a_failing_record_waits_for_the_resume_instead_of_using_its_attempts(address, topic, fails_first):
    calls, events = [], []

    async def handle(record):
        calls.append(record.offset)
        if len(calls) == 1:
            await until(lambda: fails_first or "group_paused" in events, "the pause arrives")
            raise ConnectionError("the provider is down")

    async with connect(address, on_state=lambda event: events.append(event.kind)) as client:
        await client.admin.alter_group(topic, {"heartbeat.interval.ms": 100})
        async with client.producer() as producer:
            await producer.send_and_wait(topic, b"order", partition=0)
        retry = Retry(attempts=2, backoff="10m") if fails_first else Retry(attempts=1)
        async with client.consumer(topic, group_id=topic) as consumer:
            run = asyncio.ensure_future(consumer.run(handle, retry=retry))
            await until(lambda: calls, "the first attempt")
            assert (await client.admin.pause_group(topic, reason="provider down")).state == "paused"
            assert (calls, run.done()) == ([0], False)
            await client.admin.resume_group(topic)
            await until(lambda: calls == [0, 0], "the record is handled")
            run.cancel()


def test_a_pause_of_a_topic_that_the_group_does_not_read_warns(service, flyq):
    other = f"{service.topic}-other"
    assert flyq("admin", "topics", "create", other).code == 0
    assert service.command("reset-offsets", service.topic, "--to-earliest", "--yes").code == 0
    assert "warning" not in service.command("pause", service.topic, "--reason", "x").err
    for options in (("--dry-run",), ()):
        paused = service.command("pause", service.topic, other, "--reason", "x", *options)
        assert (paused.code, f"warning: the group does not read {other}," in paused.err) == (0, True), paused


def test_consume_says_why_a_paused_group_gets_nothing(service, address, spawn):
    service.send("a")
    assert service.command("pause", "--reason", "provider down").code == 0
    command = spawn("consume", service.topic, "-g", service.group, "-e", "--no-commit", "-b", address)
    assert b"paused the whole group: provider down" in read_line(command.stderr)
    assert service.command("resume").code == 0
    assert (command.communicate(timeout=60)[0], command.returncode) == (b"a\n", 0)
