"""`Client.read` and `flyq consume` on a table that is compacted meanwhile."""

import pytest

import flyq
from flyq.client.consumer import compacted
from flyq.client.consumer.compacted import may_be_compacted_past
from flyq.errors import OffsetOutOfRange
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
    with client.producer() as producer:
        producer.send_many("t", [(key, value) for key in keys])


def replace(client, keys):
    write(client, keys)
    for _ in range(3):  # separate appends seal the segment
        write(client, KEYS[:1])
    client.admin.run_compaction(["t"], wait=True)


def records(client, **options):
    return (record for batch in client.read("t", max_records=1, **options) for record in batch.records)


@pytest.mark.slow
def test_a_read_with_an_end_time_raises_for_missing_keys(client):
    read, keys = records(client, until=2**53), []
    next(read)
    replace(client, KEYS[-3:])
    with pytest.raises(OffsetOutOfRange, match=r"keys may be missing in t-0.*without an end time"):
        keys.extend(record.key for record in read)
    assert keys == KEYS[1:-3]


@pytest.mark.slow
def test_a_read_that_compaction_keeps_overtaking_raises(client, monkeypatch):
    monkeypatch.setattr(compacted, "_MAX_EXTENSIONS", 1)
    rounds = 0
    with pytest.raises(OffsetOutOfRange, match=r"keys may be missing in t-0.*read faster"):
        for record in records(client):
            if rounds == 0 or (rounds == 1 and record.offset >= len(KEYS)):
                replace(client, KEYS[-3:] if rounds else KEYS)
                rounds += 1


@pytest.mark.slow
@pytest.mark.parametrize("until", [None, 2**53])
def test_earlier_compaction_and_later_writes_neither_extend_nor_fail_a_read(client, caplog, until):
    replace(client, KEYS[-3:])
    read = records(client, until=until)
    first = next(read)
    write(client, KEYS, b"small")
    assert {(record.key, len(record.value)) for record in (first, *read)} == {(key, len(VALUE)) for key in KEYS}
    assert not caplog.messages


@pytest.mark.slow
def test_a_read_finds_a_key_that_is_replaced_again(client, caplog):
    found, rounds = [], 0
    for record in records(client):
        found.append((record.offset, record.key))
        if rounds == 0 or (rounds == 1 and record.offset >= len(KEYS)):
            replace(client, KEYS[-3:] if rounds else KEYS)
            rounds += 1
    assert {key for _, key in found} == set(KEYS)
    assert found == sorted(set(found)) and rounds == 2 and not caplog.messages


@pytest.mark.slow
def test_a_read_ends_despite_continuous_transactions(flyq_broker):
    def commit():
        with producer.transaction():
            producer.send("t", b"v")

    flyq_broker.create_topic("t", 1)
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, client.producer(transactional_id="w") as producer:
        for _ in range(3):
            commit()
        for count, _ in enumerate(records(client), 1):
            commit()
            assert count < 50
    assert count == 3


@pytest.mark.slow
@pytest.mark.parametrize("options", ["-o start -e", "--since 1h", "--until 2100-01-01"])
def test_the_command(flyq_broker, client, options):
    arguments = "consume", "t", "-b", flyq_broker.bootstrap_servers, "-f", r"\n%k %v", *options.split()
    with commands.start(*arguments, bufsize=0) as process:
        assert process.stdout.read(1) == b"\n"  # the full pipe now stops the command
        replace(client, KEYS[-3:])
        output, errors = process.communicate(timeout=HANG_SECONDS)
    keys, has_end_time = {line.split()[0] for line in output.splitlines()}, "--until" in options
    assert keys == set(KEYS[:-3] if has_end_time else KEYS)
    assert (process.returncode != 0) == (b"keys may be missing" in errors) == has_end_time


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
