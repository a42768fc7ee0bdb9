"""Commands name an invalid line, a key hash that differs, and a validator without a file."""

import json

import pytest

from flyq.records.key_sample import KEY_HASHES


def test_only_the_refused_lines_are_named(flyq, topic):
    flyq("admin", "configs", "alter", topic, "-c", "validators=record-size:100")
    lines = [b"row\n"] * 2000
    lines[0], lines[1233], lines[1240] = b"\n", b"x" * 500 + b"\n", b"x" * 200 + b"\n"
    done = flyq("produce", topic, "-p", 0, "--text", stdin=b"".join(lines))
    assert done.code == 3 and done.err.splitlines() == [
        "flyq: error: record 1233 (line 1234): record-size:100: the record has 500 bytes, 100 are allowed",
        "flyq: error: record 1240 (line 1241): record-size:100: the record has 200 bytes, 100 are allowed",
        (
            "flyq: 1997 record(s) were written and 2 were refused; correct the cause, and send only "
            "record(s) 1233, 1240, from line(s) 1234, 1241"
        ),
    ]


@pytest.mark.parametrize("options", [("-f", "json"), ("--key-field", "value")])
@pytest.mark.parametrize("number", ["NaN", "Infinity", "-Infinity"])
def test_a_number_that_json_lacks_is_named(flyq, topic, options, number):
    done = flyq(
        "produce", topic, *options, stdin=b'{"value": "NaN"}\n{"key": "a NaN", "value": [%s]}' % number.encode()
    )
    assert done.code == 3 and f"line 2 has {number}, which is not valid JSON" in done.err
    assert "NaN" not in flyq("produce", topic, *options, stdin=b'{"key": "NaN", "value": }').err


def fill(flyq, topic, partitioner, count=60):
    flyq("admin", "configs", "alter", topic, "-c", "cleanup.policy=compact", "--yes")
    lines = b"".join(b"c%d:v\n" % number for number in range(count))
    assert flyq("produce", topic, "-K", ":", "--partitioner", partitioner, stdin=lines) == (0, b"", "")


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in KEY_HASHES if name.startswith("kafka-")])
def test_a_tombstone_for_a_key_of_another_hash(flyq, topic, patient, name):
    fill(flyq, topic, name)
    for number in range(4):
        done = flyq("produce", topic, "-k", f"c{number}", "-Z", "")
        assert done.code == 2 and f"pass --partitioner {name}, or" in done.err and "chance" not in done.err
        assert "message 1 is a tombstone" in done.err and "nothing was written" in done.err
    assert flyq("produce", topic, "-k", "c1", "-Z", "", "--partitioner", name) == (0, b"", "")
    flyq("admin", "configs", "alter", topic, "-c", f"partitioner={name}")
    assert flyq("produce", topic, "-k", "c2", "-Z", "") == (0, b"", "")


@pytest.mark.parametrize("partitioner", ["sticky-key-hash", "key-hash", "round-robin"])
def test_no_warning_without_another_hash(flyq, topic, patient, partitioner):
    fill(flyq, topic, partitioner)
    assert flyq("produce", topic, "-k", "c1", "-Z", "") == (0, b"", "")


def test_no_warning_for_a_chosen_partition_or_without_compaction(flyq, topic, patient):
    fill(flyq, topic, "kafka-crc32")
    assert flyq("produce", topic, "-k", "c1", "-p", 0, "v") == (0, b"", "")
    flyq("admin", "configs", "alter", topic, "-c", "cleanup.policy=delete", "--yes")
    assert flyq("produce", topic, "-k", "c1", "v") == (0, b"", "")


WARNING = "validator python:no_card: broker 1 has no file no_card.py, because validation.folder is not set"


@pytest.mark.parametrize(
    "command",
    [
        "topics create {}-new",
        "topics create {}-new --dry-run",
        "topics alter {}",
        "configs alter {} --dry-run",
        "configs alter --cluster --dry-run",
    ],
)
def test_a_validator_without_a_file_is_accepted_with_a_warning(flyq, topic, command):
    done = flyq("admin", *command.format(topic).split(), "-c", "validators=key-required, python:no_card")
    assert done.code == 0 and done.err.count(WARNING) == 1


def test_apply_warns_in_its_preview(flyq, tmp_path):
    setting = {"validators": "python:no_card"}
    file = tmp_path / "cluster.json"
    file.write_text(json.dumps({"defaults": setting, "topics": {"applied": {"configs": setting}}}))
    done = flyq("admin", "apply", file, "--dry-run", "--format", "json")
    assert done.code == 0 and done.err.count(WARNING) == 2
    assert sum(WARNING in warning for warning in json.loads(done.out)["warnings"]) == 2
