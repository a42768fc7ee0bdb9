"""What `flyq produce` says about a load that the topic changes, or that ends early."""

import json
import random
import signal
import time

import pytest

from flyq.cli.common.progress import Progress
from flyq.cli.produce.outcome import Outcome
from flyq.client.records import RecordMetadata
from flyq.model.errors import DeliveryTimeout, InvalidRecord


def dump(count=30, **fields):
    records = ({"partition": n % 3, "offset": n, "key": f"k{n}", "value": str(n)} | fields for n in range(count))
    return "".join(json.dumps(record) + "\n" for record in records).encode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "is_refused"),
    [
        ("retention.ms=7d", True),
        ("retention.ms=60d", False),
        ("retention.ms=-1", False),
        ("cleanup.policy=compact", False),
        ("message.timestamp.type=LogAppendTime", False),
    ],
)
def test_expired_records(flyq, topic, setting, is_refused):
    assert flyq("admin", "configs", "alter", topic, "-c", setting, "-y").code == 0
    lines = dump(2) + dump(timestamp=int(time.time() - 30 * 86_400) * 1000)
    done = flyq("produce", topic, "-f", "json", "-p", 0, stdin=lines)
    assert (done.code, done.err.count("\n")) == ((3, 1) if is_refused else (0, 0))
    assert ("line 3 has the timestamp" in done.err and "2 earlier record(s) were written" in done.err) == is_refused
    assert flyq("produce", topic, "-f", "json", "-p", 0, "--allow-expired", stdin=lines).code == 0


def test_timestamps_in_seconds_are_refused_unless_they_are_replaced(flyq, topic):
    started_ms = int(time.time()) * 1000
    lines = dump(1, timestamp=started_ms // 1000)
    done = flyq("produce", topic, "-f", "json", "--allow-expired", stdin=lines)
    assert done.code == 2 and "is in seconds" in done.err and "nothing was written" in done.err
    assert flyq("produce", topic, "-f", "json", "--new-timestamps", stdin=lines).code == 0
    assert int(flyq("consume", topic, "-o", "start", "-e", "-f", "%d\\n").out) >= started_ms


def test_only_keys_that_move_cause_a_warning(flyq, topic):
    done = flyq("produce", topic, "-f", "json", stdin=dump())
    assert (done.code, done.err.count("--keep-partitions")) == (0, 1)
    for lines in (flyq("consume", topic, "-o", "start", "-e", "-f", "json").out, dump(key=None)):
        assert flyq("produce", topic, "-f", "json", stdin=lines) == (0, b"", "")


@pytest.mark.parametrize("options", [[], ["--partitioner", "kafka-murmur2"]])
def test_a_dumped_partition_without_keys_keeps_its_order(flyq, topic, options):
    sources = random.Random(1).choices([0, 1, 5, "keyed"], k=40)
    lines = b"".join(
        dump(6, value=f"{source}:{number}", **({} if source == "keyed" else {"key": None, "partition": source}))
        for number, source in enumerate(sources)
    )
    assert flyq("produce", topic, "-f", "json", *options, stdin=lines).code == 0
    stored = flyq("consume", topic, "-o", "start", "-e", "-f", "%p:%v\\n").out.decode().split()
    for source in (0, 1, 5):
        expected = [f"{source % 3}:{source}:{n}" for n, each in enumerate(sources) if each == source for _ in range(6)]
        assert [line for line in stored if line.split(":")[1] == str(source)] == expected


def test_round_robin_spreads_a_dump(flyq, topic):
    lines = dump(key=None, partition=0)
    assert flyq("produce", topic, "-f", "json", "--partitioner", "round-robin", stdin=lines).code == 0
    assert set(flyq("consume", topic, "-o", "start", "-e", "-f", "%p\\n").out.split()) == {b"0", b"1", b"2"}


@pytest.mark.parametrize("fields", [{}, {"key": None}, {"offset": None}])
def test_keep_partitions(flyq, topic, fields):
    assert flyq("produce", topic, "-f", "json", "--keep-partitions", stdin=dump(**fields)) == (0, b"", "")
    stored = flyq("consume", topic, "-o", "start", "-e", "-f", "%p:%v\\n").out.split()
    assert sorted(stored) == sorted(b"%d:%d" % (n % 3, n) for n in range(30))


@pytest.mark.parametrize("partition", [3, -1, None, "1", True])
def test_a_partition_that_cannot_be_kept_ends_the_load(flyq, topic, partition):
    done = flyq(
        "produce", topic, "-f", "json", "--keep-partitions", stdin=dump(2) + dump(1, partition=partition) + dump()
    )
    assert done.code == 3 and "line 3 has" in done.err and "2 earlier record(s)" in done.err


@pytest.mark.parametrize("options", ["-f value", "-f json -p 0", "-f json --partitioner x", "-f json --create-topic"])
def test_options_that_contradict_keep_partitions(flyq, options):
    done = flyq("produce", "t", "--keep-partitions", *options.split())
    assert done.code == 2 and "--keep-partitions" in done.err


def test_a_refused_line_counts_blank_lines(flyq, topic):
    flyq("admin", "configs", "alter", topic, "-c", "max.message.bytes=2KiB")
    done = flyq("produce", topic, "--text", stdin=b"a\n\n\n" + b"x" * 5000 + b"\nb\n")
    assert done.code == 3 and done.err.endswith("send only record(s) 2, from line(s) 4\n")


@pytest.mark.parametrize(
    ("written", "failed", "advice"),
    [
        ([1, 2], [4, 3], "continue from line 3"),
        ([4, 1], [3], "continue from line 2, which repeats at least 1 record(s)"),
        ([2, 1, 4, 3], [], "continue after line 4"),
    ],
)
def test_results_in_any_order(capsys, written, failed, advice):
    outcome = Outcome(Progress("produced", enabled=False))
    for line in range(1, 5):
        outcome.start(line)
    for number in failed:
        outcome.fail(number, DeliveryTimeout("no response"))
    for number in written:
        outcome.succeed(number, 1, RecordMetadata("t", 0, number, 0))
    outcome.note_where_to_continue()
    assert capsys.readouterr().err.endswith(advice + "\n")


@pytest.mark.slow
def test_sigterm_names_the_line_and_keeps_its_exit_status(spawn, flyq, topic, address):
    process = spawn("produce", topic, "-b", address)
    process.stdin.write(b"one\ntwo\n")
    process.stdin.flush()
    assert flyq("consume", topic, "-o", "start", "-n", 2).code == 0  # line 2 is sent once line 1 is confirmed
    process.terminate()
    assert process.wait(60) == -signal.SIGTERM
    assert process.stderr.read().endswith((b"continue from line 2\n", b"continue after line 2\n"))


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["-K:"], ["--text", "-H", "h=1", "-z", "gzip"]])
def test_a_large_load_is_counted_ordered_and_spread(flyq, topic, options):
    flyq("admin", "configs", "alter", topic, "-c", "max.message.bytes=512KiB")
    lines = [b"%d:%d" % (n, n) for n in range(1, 12_001)]
    lines[2499] += b"x" * 600_000
    done = flyq("produce", topic, *options, "--format", "json", stdin=b"\n".join(lines))
    assert done.code == 3 and done.err.startswith("flyq: error: record 2500: ")
    assert done.err.endswith(
        "11999 record(s) were written and 1 were refused; correct the cause, and send only line(s) 2500\n"
    )
    stored, rows = [], json.loads(done.out)["partitions"]
    assert len(rows) == 3
    for row in rows:
        values = flyq("consume", topic, "-p", row["partition"], "-o", "start", "-e").out.split()
        numbers = [int(value.rpartition(b":")[2]) for value in values]
        assert (row["first_offset"], row["last_offset"], row["records"]) == (0, len(numbers) - 1, len(numbers))
        assert numbers == sorted(numbers) and len(numbers) > 1
        stored += numbers
    assert sorted(stored) == [n for n in range(1, 12_001) if n != 2500]


def test_runs_keep_their_partitions_and_timestamps(flyq, topic):
    now = int(time.time()) * 1000
    lines = b"".join(dump(10, partition=p, value=f"{p} {now + p}", timestamp=now + p) for p in (2, 0, 1, 0))
    assert flyq("produce", topic, "-f", "json", "--keep-partitions", stdin=lines) == (0, b"", "")
    stored = flyq("consume", topic, "-o", "start", "-e", "-f", "%p %d=%v\\n").out.splitlines()
    assert len(stored) == 40 and all(len(set(line.split(b"="))) == 1 for line in stored)


@pytest.mark.parametrize(
    ("lines", "has_read_all", "error", "advice"),
    [
        (range(1, 8), True, InvalidRecord("no"), "send only line(s) 2-4, 6"),
        ([1] * 7, True, InvalidRecord("no"), "send only record(s) 2-4, 6, from line(s) 1"),
        (range(1, 8), False, InvalidRecord("no"), "continue from line 2,"),
        (range(1, 8), True, DeliveryTimeout("no response"), "continue from line 2,"),
        (range(1, 8), True, InvalidRecord("no", {"outcome": "unknown"}), "continue from line 2,"),
    ],
)
def test_refused_lines_are_listed_if_all_others_are_stored(capsys, lines, has_read_all, error, advice):
    outcome = Outcome(Progress("produced", enabled=False))
    for line in lines:
        outcome.start(line)
    for number in (4, 6, 2, 3):
        outcome.fail(number, error if number == 6 else InvalidRecord("no"))
    for number in (1, 5, 7):
        outcome.succeed(number, 1, RecordMetadata("t", 0, number, 0))
    outcome.has_read_all = has_read_all
    outcome.note_where_to_continue()
    assert advice in capsys.readouterr().err
