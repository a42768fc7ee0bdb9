"""`flyq produce` and `flyq consume` against a running broker."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.commands import Flyq, Spawn, environment, on_terminal, read_line, stop
from tests.support.network.closed_port import CLOSED_ADDRESS, reserve_port


@pytest.mark.slow
def test_bytes_round_trip(flyq: Flyq, topic: str) -> None:
    random.seed(7)
    lines = [random.randbytes(random.randrange(200)).replace(b"\n", b" ") for _ in range(500)] + [
        b"",
        b"\r",
        b"no newline",
    ]
    done = flyq("produce", topic, "-p", 1, stdin=b"\n".join(lines))
    assert (done.code, done.out) == (0, b"")
    [warning] = done.err.splitlines()
    assert "CRLF" in warning
    found = flyq("consume", topic, "-p", 1, "-o", "start", "-e")
    assert (found.code, found.err) == (0, "")
    assert found.out == b"\n".join(lines) + b"\n"


@pytest.mark.slow
def test_a_record_cannot_act_on_the_terminal(flyq: Flyq, address: str) -> None:
    name, evil = "on-a-terminal", b"\x1b]0;owned\x07\tred"
    assert flyq("admin", "topics", "create", name, "-c", "index.secondary=key").code == 0
    assert flyq("produce", name, "-k", "\x1b[2J", "-H", "h=\x1b[31m", stdin=evil).code == 0
    form = "%k %h %v\\n"
    for command in (
        ("consume", name, "-o", "start", "-e", "-f", form),
        ("consume", name, "--where", "key=*", "-f", form),
        ("tail", name, "--record-format", form),
    ):
        assert on_terminal(*command, "-b", address) == b"\\x1b[2J h=\\x1b[31m \\x1b]0;owned\\x07\tred\n"
        assert flyq(*command).out == b"\x1b[2J h=\x1b[31m " + evil + b"\n"  # a file or pipe has the bytes


@pytest.mark.slow
def test_order_is_kept_however_large_the_records_are(flyq: Flyq, topic: str) -> None:
    lines = [b"%06d" % number + b"." * (number * 37 % 30_000) for number in range(6000)]
    flyq("produce", topic, "-k", "one key", stdin=b"\n".join(lines))
    assert flyq("consume", topic, "-o", "start", "-e").out.splitlines() == lines


@pytest.mark.slow
def test_keys_headers_and_formats(flyq: Flyq, topic: str) -> None:
    flyq("produce", topic, "-K", ":", "-H", "source=test", "-H", "flag=", "-p", 0, stdin=b"a:1\nb:2:3\n")
    done = flyq("consume", topic, "-o", "start", "-e", "-f", "%t/%p/%o %k=%v %h %s\\n")
    assert done.out == f"{topic}/0/0 a=1 source=test,flag= 1\n{topic}/0/1 b=2:3 source=test,flag= 3\n".encode()
    by_header = flyq("consume", topic, "-o", "start", "-e", "--header", "source=test", "--key", "b")
    assert by_header.out == b"2:3\n"
    assert flyq("consume", topic, "-o", "start", "-e", "--header", "source=other").out == b""
    assert flyq("consume", topic, "-o", "start", "-e", "--header", "flag", "-n", 1).out == b"1\n"


def test_json_lines_can_be_copied_from_topic_to_topic(flyq: Flyq, topic: str) -> None:
    record = {"key": {"base64": "/w=="}, "value": None, "headers": [["a", "1"]], "timestamp": 1_700_000_000_000}
    flyq("produce", topic, "-f", "json", "--allow-expired", stdin=json.dumps(record).encode())
    lines = flyq("consume", topic, "-o", "start", "-e", "-f", "json").out
    found = json.loads(lines)
    assert {key: found[key] for key in record} == record
    copy = topic + "-copy"
    assert flyq("produce", copy, "--create-topic", "-f", "json", "--allow-expired", stdin=lines).code == 0
    assert json.loads(flyq("consume", copy, "-o", "start", "-e", "-f", "json").out)["timestamp"] == 1_700_000_000_000


@pytest.mark.parametrize("codec", ["none", "gzip", "zstd", "lz4", "snappy"])
@pytest.mark.parametrize("acks", ["1", "all"])
def test_codecs_and_acks(flyq: Flyq, topic: str, codec: str, acks: str) -> None:
    done = flyq("produce", topic, "x" * 500, "-n", 20, "-z", codec, "--acks", acks, "--format", "json")
    assert json.loads(done.out)["produced"] == 20
    assert flyq("consume", topic, "-o", "start", "-e").out == (b"x" * 500 + b"\n") * 20


@pytest.mark.parametrize("where", ["producer", "topic"])
def test_a_kafka_partitioner(flyq: Flyq, topic: str, where: str) -> None:
    name = topic + "-keys"
    configs = ("-c", "partitioner=kafka-crc32") if where == "topic" else ()
    assert flyq("admin", "topics", "create", name, "--partitions", 6, *configs).code == 0
    options = () if configs else ("--partitioner", "kafka-crc32")
    line = b'{"key": "123456789", "value": "v", "timestamp": -1}\n'
    assert flyq("produce", name, "-f", "json", *options, stdin=line).code == 0
    record = json.loads(flyq("consume", name, "-o", "start", "-e", "-f", "json").out)
    assert record["partition"] == 0xCBF43926 % 6
    assert record["timestamp"] > 0


def test_nulls(flyq: Flyq, topic: str) -> None:
    flyq("produce", topic, "-K", ":", "-Z", "-p", 0, stdin=b"gone:\n:\n")
    lines = flyq("consume", topic, "-o", "start", "-e", "-f", "json").out.splitlines()
    assert [(json.loads(line)["key"], json.loads(line)["value"]) for line in lines] == [("gone", None), (None, None)]


@pytest.mark.slow
def test_offsets(flyq: Flyq, topic: str) -> None:
    for number in range(10):
        record = {"value": str(number), "timestamp": 1_700_000_000_000 + number * 1000}
        flyq("produce", topic, "-p", 0, "-f", "json", "--allow-expired", stdin=json.dumps(record).encode())
    for where, expected in {
        "start": "0123456789", "end": "", "7": "789", "-3": "789", "-99": "0123456789",
        "@1700000005000": "56789", "@1700000004001:1700000007000": "56", "@1700000099000": "",
    }.items():  # fmt: skip
        assert flyq("consume", topic, "-o", where, "-e").out.decode().replace("\n", "") == expected, where
    assert flyq("consume", topic, "-o", "@1700000004001:1700000007000").out == b"5\n6\n"
    assert flyq("consume", topic, "-o", "start", "-n", 2).out == b"0\n1\n"
    beyond = flyq("consume", topic, "-p", 0, "-o", "500", "-n", 1)
    assert beyond.code == 1
    assert "offset 500 is not in the log" in beyond.err
    assert "begins at 0 and ends before 10; select partitions with -p, or use -o start" in beyond.err
    assert flyq("consume", topic, "-p", 0, "-o", "500", "-e") == beyond
    assert flyq("consume", topic, "-p", 0, "-o", "10", "-e") == (0, b"", "")  # the next record's
    assert flyq("admin", "partitions", "delete-records", topic, "-p", 0, "-o", 4, "-y").code == 0
    deleted = flyq("consume", topic, "-p", 0, "-o", "3", "-e")
    assert (deleted.code, "begins at 4" in deleted.err) == (1, True)


@pytest.mark.slow
def test_data_deleted_during_consume_is_reported_in_cli_terms(
    flyq: Flyq, spawn: Spawn, topic: str, address: str
) -> None:
    flyq("produce", topic, "x", "-p", 0)
    process = spawn("consume", topic, "-o", "start", "-b", address)
    assert read_line(process.stdout) == b"x\n"
    process.send_signal(signal.SIGSTOP)  # or it could look the topic up between the deletion and the creation
    assert flyq("admin", "topics", "delete", topic, "-y").code == 0
    assert flyq("admin", "topics", "create", topic, "-p", 3).code == 0
    process.send_signal(signal.SIGCONT)
    _, err = process.communicate(timeout=60)
    assert err.decode().endswith(f"{topic} was deleted and recreated; run the command again\n")


def test_several_topics_and_expressions(flyq: Flyq, topic: str) -> None:
    other = topic + "-b"
    flyq("admin", "topics", "create", other)
    flyq("produce", topic, "1")
    flyq("produce", other, "2")
    assert sorted(flyq("consume", topic, other, "-o", "start", "-e").out.split()) == [b"1", b"2"]
    assert sorted(flyq("consume", "-r", topic + ".*", "-o", "start", "-e").out.split()) == [b"1", b"2"]
    assert flyq("consume", "-r", "no-such-.*", "-e").code == 4


def test_an_input_file(flyq: Flyq, topic: str, tmp_path: Path) -> None:
    (tmp_path / "in").write_bytes(b"a\nb")
    assert flyq("produce", topic, "-p", 0, "--input-file", tmp_path / "in", "-n", 5).code == 0
    assert flyq("produce", topic, "-p", 0, "--input-file", tmp_path / "in", "-n", 1).code == 0
    assert flyq("consume", topic, "-o", "start", "-e").out == b"a\nb\na\n"
    missing = flyq("produce", topic, "--input-file", tmp_path / "missing")
    assert (missing.code, len(missing.err.splitlines())) == (2, 1)


@pytest.mark.parametrize(
    ("arguments", "stdin", "code", "expected_message"),
    [
        (["produce", "no-such-topic"], b"x\n", 4, "; --create-topic creates it"),
        (["produce", "no-such-topic", "-p", "0"], b"x\n", 4, "; --create-topic creates it"),
        (["produce", "{topic}", "-H", "bad"], b"x\n", 2, "-H takes NAME=VALUE, not 'bad'"),
        (["produce", "{topic}", "-H", "=bad"], b"x\n", 2, "a header must be name=value, not '=bad'"),
        (["consume", "no-such-topic", "-e"], b"", 4, "no-such-topic"),
        (["produce", "{topic}", "-p", "99"], b"x\n", 4, "has partitions 0 to 2, not 99"),
        (["consume", "{topic}", "-p", "99", "-e"], b"", 4, "has partitions 0 to 2, not 99"),
        (["produce", "{topic}", "-K", ":"], b"a:1\nno delimiter\n", 3, "line 2 has no key delimiter"),
        (["produce", "{topic}", "-f", "json"], b"[1]\n", 2, "line 1 is not a valid JSON record"),
        (["produce", "a/b", "--create-topic"], b"x", 2, "contains '/'"),
    ],
)
def test_usage_errors(
    flyq: Flyq, topic: str, arguments: list[str], stdin: bytes, code: int, expected_message: str
) -> None:
    done = flyq(*(argument.format(topic=topic) for argument in arguments), stdin=stdin)
    assert done.code == code, done.err
    assert expected_message in done.err
    assert "Traceback" not in done.err


@pytest.mark.slow
def test_lines_before_a_malformed_line_are_written_and_counted(flyq: Flyq, topic: str) -> None:
    good = 25_000
    lines = b"".join(b'{"value": "%d"}\n' % number for number in range(good))
    done = flyq("produce", topic, "-f", "json", "--format", "json", stdin=lines + b"bad\n" + lines)
    assert done.code == 3
    assert f"flyq: error: line {good + 1} is not a valid JSON record" in done.err
    summary = json.loads(done.out)
    assert (summary["produced"], summary["failed"]) == (good, 0)
    assert sum(row["records"] for row in summary["partitions"]) == good
    values = flyq("consume", topic, "-o", "start", "-e").out.split()
    assert sorted(map(int, values)) == list(range(good))


def test_json_arrays_and_object_values(flyq: Flyq, topic: str) -> None:
    array = b'\xef\xbb\xbf[\r\n {"value": {"n": 1.10}},\r\n {\r\n  "value": "b"\r\n }\r\n]\r\n'
    assert flyq("produce", topic, "-p", "0", "-f", "json", stdin=array).code == 0
    assert flyq("produce", topic, "-p", "0", "-f", "json", '[{"value": 3}, {"value": [4]}]').code == 0
    assert flyq("consume", topic, "-o", "start", "-e").out == b'{"n": 1.10}\nb\n3\n[4]\n'


def test_a_malformed_first_line_is_a_usage_error_with_a_summary(flyq: Flyq, topic: str) -> None:
    done = flyq("produce", topic, "-f", "json", "--format", "json", stdin=b'bad\n{"value": "1"}\n')
    assert (done.code, json.loads(done.out)["produced"]) == (2, 0)
    assert "line 1 is not a valid JSON record" in done.err
    assert flyq("consume", topic, "-o", "start", "-e").out == b""


def test_count_stops_before_a_malformed_line(flyq: Flyq, topic: str) -> None:
    assert flyq("produce", topic, "-f", "json", "-n", 1, stdin=b'{"value": "1"}\nbad\n') == (0, b"", "")


@pytest.mark.slow
def test_ctrl_c_prints_the_summary(spawn: Spawn, topic: str, address: str) -> None:
    process = spawn("produce", topic, "--format", "json", "-b", address)
    consumer = spawn("consume", topic, "-o", "start", "-n", "2", "-b", address)
    assert process.stdin is not None
    process.stdin.write(b"one\ntwo\n")
    process.stdin.flush()
    assert {read_line(consumer.stdout), read_line(consumer.stdout)} == {b"one\n", b"two\n"}
    consumer.communicate(timeout=60)
    code, out, err = stop(process)
    assert code == 130, err
    assert json.loads(out)["produced"] == 2


def test_a_record_that_is_too_large_does_not_stop_the_others(flyq: Flyq, topic: str) -> None:
    flyq("admin", "configs", "alter", topic, "-c", "max.message.bytes=2KiB")
    done = flyq("produce", topic, "-p", 0, "--format", "json", stdin=b"a\n" + b"x" * 5000 + b"\nb\n")
    assert done.code == 3
    summary = json.loads(done.out)
    assert (summary["produced"], summary["failed"]) == (2, 1)
    assert "record 2:" in done.err
    assert flyq("consume", topic, "-o", "start", "-e").out == b"a\nb\n"


@pytest.mark.slow
def test_a_consumer_sees_what_is_produced_later_and_ends_on_ctrl_c(
    spawn: Spawn, flyq: Flyq, topic: str, address: str
) -> None:
    process = spawn("consume", topic, "-o", "start", "-b", address)
    flyq("produce", topic, "first")
    assert read_line(process.stdout) == b"first\n"
    flyq("produce", topic, "second")
    assert read_line(process.stdout) == b"second\n"
    code, out, err = stop(process)
    assert (code, out) == (130, b"")
    assert b"Traceback" not in err


@pytest.mark.slow
def test_a_producer_waiting_for_input_has_sent_earlier_lines_and_ends_on_ctrl_c(
    spawn: Spawn, flyq: Flyq, topic: str, address: str
) -> None:
    process = spawn("produce", topic, "-b", address)
    consumer = spawn("consume", topic, "-o", "start", "-n", "2", "-b", address)
    assert process.stdin is not None
    process.stdin.write(b"one\ntwo\n")
    process.stdin.flush()
    assert {read_line(consumer.stdout), read_line(consumer.stdout)} == {b"one\n", b"two\n"}
    consumer.communicate(timeout=60)
    process.send_signal(signal.SIGINT)
    assert process.wait(60) == 130
    assert process.stderr is not None
    assert b"Traceback" not in process.stderr.read()


@pytest.mark.slow
def test_a_closed_output_pipe(flyq: Flyq, topic: str, address: str) -> None:
    flyq("produce", topic, "x" * 1000, "-n", 3000)
    end, start_of_pipe = os.pipe()
    process = subprocess.Popen(
        [sys.executable, "-m", "flyq", "consume", topic, "-o", "start", "-b", address],
        stdout=start_of_pipe, stderr=subprocess.PIPE, env=environment(),
    )  # fmt: skip
    os.close(start_of_pipe)
    assert os.read(end, 100)
    os.close(end)
    _, err = process.communicate(timeout=60)
    assert (process.returncode, err) == (0, b"")


@pytest.mark.slow
def test_rate_is_an_upper_bound(flyq: Flyq, topic: str) -> None:
    done = flyq("produce", topic, "x", "-n", 20, "--rate", "50/s", "-p", 0)
    assert done.code == 0
    lines = flyq("consume", topic, "-o", "start", "-e", "-f", "%d\\n").out.split()
    assert int(lines[-1]) - int(lines[0]) >= 250


@pytest.mark.slow
def test_no_address_responds() -> None:
    second = f"127.0.0.1:{reserve_port()}"
    done = subprocess.run(
        [sys.executable, "-m", "flyq", "consume", "t", "-b", f"{CLOSED_ADDRESS},{second}", "--timeout", "3s"],
        capture_output=True, env=environment(), timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 5
    [line] = done.stderr.decode().splitlines()
    assert CLOSED_ADDRESS in line
    assert second in line


@pytest.mark.slow
def test_records_by_index(flyq: Flyq) -> None:
    """`--where` with all that goes with it, and what does not."""
    name = "where-test"
    fields = "index.secondary=key,json:n,header:h"
    assert flyq("admin", "topics", "create", name, "-p", "2", "-c", fields).code == 0
    lines = b"".join(b'k%d\t{"n": %d}\n' % (i % 10, i % 7) for i in range(200))
    assert flyq("produce", name, "-K", "\t", stdin=lines).code == 0
    assert flyq("produce", name, "one", "-H", "h=x1").code == 0
    found = flyq("consume", name, "--where", "json.n=3", "-f", "%v\n")
    assert found.code == 0
    assert found.out == b'{"n": 3}\n' * sum(i % 7 == 3 for i in range(200))
    assert flyq("consume", name, "--where", "key=k*", "-n", "5", "-f", "%k\n").out.count(b"\n") == 5
    assert flyq("consume", name, "--where", "json.n=3", "--key", "k3", "-f", "%k\n").out == b"k3\n" * 3
    assert flyq("consume", name, "--where", "header.h=x*").out == b"one\n"
    oldest = flyq("consume", name, "--where", "key=k3", "-f", "%p/%o\\n").out.splitlines()
    assert len(oldest) == 20
    assert flyq("consume", name, "--where", "key=k3", "--order", "oldest", "-f", "%p/%o\\n").out.splitlines() == oldest
    newest = flyq("consume", name, "--where", "key=k3", "--order", "newest", "-n", 5, "-f", "%p/%o\\n")
    assert newest.out.splitlines() == oldest[:-6:-1]  # all of a key are in one partition
    assert flyq("consume", name, "--order", "newest", "-o", "start").code == 2
    unknown = flyq("consume", name, "--where", "json.m=3")
    assert unknown.code != 0 and "is indexed by key, json:n, header:h" in unknown.err
    assert flyq("consume", name, "--where", "key=1", "-o", "start").code == 2


@pytest.mark.slow
def test_keys_from_json_fields(flyq: Flyq, topic: str) -> None:
    keys = [*map(str, range(8)), "é"]
    lines = [f'{{"c": {{"id": {key if key.isdigit() else json.dumps(key)}}},  "n": 1.0}}' for key in keys]
    saved = "\ufeff" + "\r\n".join([*lines, "", '{"c": 1}', *lines])
    done = flyq("produce", topic, "--key-field", "c.id", stdin=saved.encode())
    assert done.code == 3
    assert "line 11 has no field 'c.id'" in done.err and "9 earlier record(s) were written" in done.err
    delimited = "".join(f"{key}|{line}\n" for key, line in zip(keys, lines, strict=True)) + "\n"
    assert flyq("produce", topic, "-K", "|", stdin=delimited.encode()) == (0, b"", "")
    records = Counter(flyq("consume", topic, "-o", "start", "-e", "-f", "%p %k %v\n").out.split(b"\n")[:-1])
    assert list(records.values()) == [2] * len(keys)
