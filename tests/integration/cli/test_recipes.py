"""The recipes for erasing data, renaming a topic and rebooting a broker work as shown, and do what they promise."""

import asyncio
import os
import re
import signal
import textwrap

import pytest

import flyq
from flyq.testing import FlyqBroker, LocalCluster
from tests.support.commands import ROOT, environment, read_line, start, stop
from tests.support.manual.console import console_steps, run_step
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.slow

TIMES = re.compile(r"\b[\d.]+ (?:ms|s|m \d+ s)\b")
ERASED, KEPT = b"ann@example.com", b"eve@example.com"


def steps_of(page):
    text = (ROOT / "docs" / page).read_text()
    blocks = re.findall(r"(?ms)^ *```console\n.*?```\n", text)
    assert 2 * len(blocks) == text.count("```"), "a block of another kind would not be tested"
    return console_steps("".join(map(textwrap.dedent, blocks)))


def outline(output):
    return "".join(" ".join(TIMES.sub("TIME", line).split()) + "\n" for line in output.splitlines())


def follow(step, shell, directory):
    """Run a step and compare its output with the page, where `...` stands for any lines."""
    command, shown = step
    output = run_step(command, shell, directory)
    pattern = "(?:.*\n)*".join(map(re.escape, outline(shown).split("...\n")))
    assert re.fullmatch(pattern, outline(output)), (command, output)
    return output


def files_with(text, directory):
    found = []
    for path in directory.rglob("*"):
        try:
            if path.is_file() and path.name != "ballast" and text in path.read_bytes():
                found.append(path)
        except FileNotFoundError:
            pass  # the broker has just deleted it
    return found


@pytest.fixture
def broker_shell(path, tmp_path):
    """The shell of a user whose broker keeps its data in `tmp_path`, and unlinks deleted files at once."""
    process = start("dev", "--port", "0", "--data-dir", str(tmp_path / "data"))
    try:
        shell = environment(FLYQ_BOOTSTRAP_SERVERS=read_line(process.stdout).split()[-1].decode(), PATH=path)
        run_step("flyq admin configs alter --cluster -c file.delete.delay.ms=0 --yes", shell, tmp_path)
        yield shell
    finally:
        stop(process)


def test_no_file_has_the_erased_value(broker_shell, tmp_path):
    def run(command):
        return run_step(command, broker_shell, tmp_path)

    steps = steps_of("guides/erase-data.md")
    data, backups = tmp_path / "data", tmp_path / "backups"
    with FlyqBroker({"log.file_delete_delay_ms": 0}) as standby:
        follow_backups = f"flyq admin backup restore backups/flyq --standby --yes -b {standby.bootstrap_servers}"
        for step in steps[:3]:
            follow(step, broker_shell, tmp_path)
        run(follow_backups)
        # An index has files only for sealed segments, as in a topic that has been in use for a while.
        run("flyq admin topics alter customers -c segment.ms=1s")
        block_until(lambda: len(list(data.glob("customers-0/*.log"))) == 2)
        run("flyq admin topics alter customers --remove segment.ms && flyq admin indexes rebuild customers --wait -y")
        assert files_with(ERASED, backups)

        for step in steps[3:]:
            if "indexes rebuild" in step[0]:
                block_until(lambda: {path.suffix for path in files_with(ERASED, data)} == {".lookup"})
            follow(step, broker_shell, tmp_path)
        assert files_with(ERASED, backups) == [] != files_with(KEPT, backups)
        block_until(lambda: not files_with(ERASED, data))
        assert files_with(KEPT, data)

        run(follow_backups)
        run(follow_backups.replace(" --standby", ""))
        assert [(record.key, record.value) for record in standby.read_records("customers")] == [
            (b"c8", b'{"email": "eve@example.com"}'),
            (b"c7", None),
        ]


@pytest.mark.extended
def test_a_renamed_topic_keeps_its_groups_and_queues(shell, address, tmp_path):
    steps = steps_of("guides/rename-a-topic.md")
    for step in steps:
        follow(step, shell, tmp_path)

    backup, restore = (command for command, _ in steps if " backup " in command)
    with flyq.sync.connect(address) as client:
        with client.worker("purchases", group_id="packers") as worker:
            next(iter(worker)).accept()
        run_step(backup, shell, tmp_path)
        run_step(restore.replace("purchases", "parcels").replace("sales", "purchases"), shell, tmp_path)
        with client.worker("parcels", group_id="packers") as worker:
            assert {job.record.value for _, job in zip(range(2), worker, strict=False)} == {b"jam", b"cake"}


@pytest.mark.extended
async def test_writes_continue_during_a_reboot(path, tmp_path):
    """A local process stands in for the machine: `systemctl stop` sends it SIGTERM, and the reboot starts it."""
    async with LocalCluster(str(tmp_path)) as cluster, cluster.connect("shop") as client, client.producer() as producer:
        shell = environment(FLYQ_BOOTSTRAP_SERVERS=cluster.bootstrap, PATH=path)
        await client.admin.create_topics({"orders": {"num_partitions": 3, "replication_factor": 3}})
        await cluster.wait_in_sync("orders")
        steps = steps_of("operations/reboot.md")
        for step in steps:
            if step[0] == "ssh root@10.0.0.2 systemctl stop flyq":
                os.kill(cluster.pid(2), signal.SIGTERM)
                await until(lambda: not cluster.is_running(2))
                # Otherwise the page's loop could end before the broker is back.
                await asyncio.to_thread(run_step, "! flyq admin cluster health", shell, tmp_path)
            elif step[0] == "ssh root@10.0.0.2 systemctl reboot":
                await cluster.launch(2)
            else:
                output = await asyncio.to_thread(follow, step, shell, tmp_path)
                assert "doctor" not in step[0] or "the quorum survives" in output
            for partition in range(3):
                await producer.send_and_wait("orders", b"order", partition=partition)
        assert sorted(partition.leader for partition in await cluster.partitions("orders")) == [1, 2, 3]
        assert sum([len(batch.records) async for batch in client.read("orders")]) == 3 * len(steps)
