"""`Client.read` and `flyq consume` on a table that is compacted meanwhile."""

import pytest

import flyq
from flyq.client.consumer.compacted import may_be_compacted_past
from flyq.model.messages.compaction import CompactionInfo
from tests.support import commands
from tests.support.timeouts import HANG_SECONDS

KEYS = [b"%d" % number for number in range(60)]
VALUE = b"x" * 400_000  # the table must not fit the prefetch buffer


@pytest.fixture
def client(flyq_broker):
    configs = {"cleanup.policy": "compact", "segment.bytes": "1MiB", "flush.policy": "os"}
    flyq_broker.create_topic("t", 1, configs=configs)
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        write(client, KEYS)
        yield client


def write(client, keys, value=VALUE):
    with client.producer(raise_errors=True) as producer:
        producer.send_many("t", [(key, value) for key in keys])


def replace(client, keys):
    write(client, keys)
    for _ in range(3):  # separate appends seal the segment
        write(client, KEYS[:1])
    client.admin.run_compaction(["t"], wait=True)


def records(client, **options):
    return (record for batch in client.read("t", max_records=1, **options) for record in batch.records)


@pytest.mark.slow
def test_missing_keys_warn(client, caplog):
    read = records(client)
    next(read)
    replace(client, KEYS[-3:])
    assert [record.key for record in read] == KEYS[1:-3]
    [warning] = caplog.messages
    assert "keys may be missing in t-0" in warning and "catch_up=True" in warning


@pytest.mark.slow
def test_earlier_compaction_and_later_writes_do_not_warn(client, caplog):
    replace(client, KEYS[-3:])
    read = records(client)
    first = next(read)
    write(client, KEYS, b"small")
    assert {record.key for record in (first, *read)} == set(KEYS)
    assert not caplog.messages


@pytest.mark.slow
def test_catching_up_finds_a_key_that_is_replaced_again(client, caplog):
    found, rounds = [], 0
    for record in records(client, catch_up=True):
        found.append((record.offset, record.key))
        if rounds == 0 or (rounds == 1 and record.offset >= len(KEYS)):
            replace(client, KEYS[-3:] if rounds else KEYS)
            rounds += 1
    assert {key for _, key in found} == set(KEYS)
    assert found == sorted(set(found)) and rounds == 2 and not caplog.messages


@pytest.mark.slow
def test_catching_up_ends_despite_continuous_transactions(flyq_broker):
    def commit():
        with producer.transaction():
            producer.send("t", b"v")

    flyq_broker.create_topic("t", 1)
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, client.producer(transactional_id="w") as producer:
        for _ in range(3):
            commit()
        for count, _ in enumerate(records(client, catch_up=True), 1):
            commit()
            assert count < 50
    assert count > 3


@pytest.mark.slow
@pytest.mark.parametrize("options", ["-o start -e", "--catch-up", "--since 1h --catch-up"])
def test_the_command(flyq_broker, client, options):
    arguments = "consume", "t", "-b", flyq_broker.bootstrap_servers, "-f", r"\n%k %v", *options.split()
    with commands.start(*arguments, bufsize=0) as process:
        assert process.stdout.read(1) == b"\n"  # the full pipe now stops the command
        replace(client, KEYS[-3:])
        output, errors = process.communicate(timeout=HANG_SECONDS)
    keys, catches_up = {line.split()[0] for line in output.splitlines()}, "--catch-up" in options
    assert (process.returncode, keys) == (0, set(KEYS if catches_up else KEYS[:-3]))
    assert (b"use --catch-up" in errors) != catches_up


@pytest.mark.slow
@pytest.mark.parametrize("options", ["-g g", "--until 1h", "--where key=a", "-o @2h:1h"])
def test_the_command_refuses_options_that_cannot_catch_up(flyq_broker, options):
    process = commands.start("consume", "t", "-b", flyq_broker.bootstrap_servers, "--catch-up", *options.split())
    assert b"--catch-up cannot be combined" in process.communicate(timeout=HANG_SECONDS)[1]


@pytest.mark.parametrize(
    ("replicas", "expected"),
    [
        ([("clean", 10)], False),
        ([("clean", 10), ("clean", 11)], True),
        ([("running", 0)], True),
        ([("failed", 0)], True),
        ([("clean", 0), None], True),
        ([("not-compacted", 0), None], False),
        ([("not-compacted", 11)], True),
    ],
)
def test_which_replicas_may_have_removed_a_record(replicas, expected):
    infos = [each and CompactionInfo(state=each[0], compacted_to=each[1]) for each in replicas]
    assert may_be_compacted_past(10, infos) is expected
