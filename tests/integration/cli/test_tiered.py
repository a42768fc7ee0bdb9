"""What an operator sees of tiered storage: the guide, health, metrics and previews."""

import json
import re
import shutil
import time
import tomllib
import urllib.error
import urllib.request

import pytest
from prometheus_client.parser import text_string_to_metric_families

from flyq.app.config import KEYS
from flyq.sync import connect
from tests.support.commands import ROOT, environment, read_line, start, stop
from tests.support.manual.console import console_steps, run_step

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs/guides/tiered-storage.md").read_text()
TIERED = {"remote.storage.enable": True, "retention.ms": -1, "local.retention.bytes": 0, "segment.bytes": "64KiB"}


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    return tmp_path_factory.mktemp("store")


@pytest.fixture(scope="module")
def address(store):
    settings = environment(FLYQ_STORAGE__REMOTE_URL=str(store), FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS="200")
    process = start("dev", "--port", "0", env=settings)
    try:
        yield read_line(process.stdout).split()[-1].decode()
    finally:
        stop(process)


def wait_for(condition, seconds=30):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.2)
    return result


def get(address, path):
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=30) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def metric(address, name, **labels):
    families = text_string_to_metric_families(get(address, "/metrics")[1])
    samples = [sample for family in families for sample in family.samples if sample.name == name]
    return [sample.value for sample in samples if labels.items() <= sample.labels.items()]


def described(flyq, topic):
    [found] = json.loads(flyq("admin", "topics", "describe", topic, "--wide", "--format", "json").out)["topics"]
    return found["partitions"][0]


def problem(flyq, text):
    """Wait until health fails for one reason, which contains `text`."""

    def found():
        result = flyq("admin", "cluster", "health", "--format", "json")
        reasons = json.loads(result.out)["reasons"]
        return result.code == 10 and [(it["code"], text in it["reason"]) for it in reasons] == [("remote-store", True)]

    wait_for(found)


def recovery(flyq):
    wait_for(lambda: flyq("admin", "cluster", "health").code == 0)


@pytest.fixture
def cold(flyq, address, store, request):
    """A topic with 100 records of 8,000 bytes, of which over 80 are only in the store. Yields its name and objects."""
    name, others = request.node.name, set(store.glob("*/*/*/0*"))
    with connect(address) as client, client.producer() as producer:
        client.admin.create_topics({name: {"configs": TIERED}})
        for _ in range(100):
            producer.send_and_wait(name, bytes(8000))
    wait_for(lambda: described(flyq, name)["local_start_offset"] > 80)
    return name, sorted(set(store.glob("*/*/*/0*")) - others)


def test_the_guide(flyq, shell, tmp_path):
    [settings] = re.findall(r"(?s)```toml\n(.*?)```", GUIDE)
    assert [f"{name}.{key}" in KEYS for name, keys in tomllib.loads(settings).items() for key in keys] == [True]
    steps = console_steps(GUIDE)
    assert len(steps) == 5
    for command, shown in steps:
        varying = "describe" in command
        if varying:
            wait_for(lambda: described(flyq, "events")["local_start_offset"])
        outputs = [text.split() for text in (run_step(command, shell, tmp_path), shown)]
        if varying:
            outputs = [[re.sub(r"[\d.]+|[KM]iB", "N", word) for word in words] for words in outputs]
        assert outputs[0] == outputs[1], command


def test_an_outage_fails_health_but_not_readiness(flyq, address, store, cold):
    name, objects = cold
    assert not metric(address, "flyq_health_problems")
    before = sum(metric(address, "flyq_remote_failed_requests_total"))
    [size] = metric(address, "flyq_partition_remote_size_bytes", topic=name)
    assert 80 * 8000 < size < sum(path.stat().st_size for path in objects) + 3 * 65536
    hidden = store.rename(store.with_name("hidden"))
    try:
        assert flyq("produce", name, stdin=(b"x" * 8000 + b"\n") * 50).code == 0
        problem(flyq, "the remote store is unavailable")
        assert (get(address, "/healthz")[0], get(address, "/readyz")[0]) == (503, 200)
        assert b"remote-store" in flyq("doctor").out
        assert metric(address, "flyq_health_problems", code="remote-store")[0] > 0
        assert sum(metric(address, "flyq_remote_failed_requests_total")) > before
        assert metric(address, "flyq_partition_upload_backlog_bytes", topic=name)[0] >= 50 * 8000
    finally:
        hidden.rename(store)
    recovery(flyq)
    wait_for(lambda: metric(address, "flyq_partition_upload_backlog_bytes", topic=name)[0] < 65536)
    wait_for(lambda: metric(address, "flyq_remote_objects")[0] > 0)  # counted every few seconds


def test_a_missing_object_is_reported_until_it_is_back(flyq, cold, tmp_path):
    name, objects = cold
    shutil.move(objects[0], tmp_path / "object")
    try:
        assert flyq("consume", name, "-o", "start", "-n", 1).code != 0
        problem(flyq, objects[0].name)
    finally:
        shutil.move(tmp_path / "object", objects[0])
    recovery(flyq)


def test_failing_removals_of_a_live_topic_are_reported(flyq, cold, tmp_path):
    name, objects = cold
    prefix = objects[0].parent
    shutil.move(prefix, tmp_path / "prefix")
    prefix.touch()  # which cannot be listed, even by root
    try:
        assert flyq("admin", "partitions", "delete-records", name, "-p", 0, "--before", 50, "--yes").code == 0
        wait_for(lambda: b"objects are not removed" in flyq("admin", "cluster", "health").out)
    finally:
        prefix.unlink()
        shutil.move(tmp_path / "prefix", prefix)
    recovery(flyq)
    assert not objects[0].exists()


def test_previews_count_both_tiers(flyq, cold):
    name, _ = cold

    def deleted(*arguments):
        result = flyq("admin", "topics", "alter", name, "--dry-run", *arguments)
        assert result.code == 0, result.err
        return int(re.search(r"about (\d+) of 100 offsets", result.err)[1])

    assert 48 <= deleted("-c", "retention.bytes=400000") <= 52
    for change in (("-c", "remote.storage.enable=false"), ("--remove", "remote.storage.enable")):
        earliest = described(flyq, name)["local_start_offset"]
        count = deleted(*change, "-c", "remote.log.delete.on.disable=true")
        assert earliest <= count <= described(flyq, name)["local_start_offset"] < 100


def test_a_topic_without_tiering_has_no_local_start_offset(flyq, topic):
    assert "local_start_offset" not in described(flyq, topic)


def test_the_topic_list_has_the_remote_size(flyq, cold):
    name, _ = cold
    flyq("admin", "topics", "create", "ordinary")
    listed = json.loads(flyq("admin", "topics", "list", name, "ordinary", "--wide", "--format", "json").out)["topics"]
    sizes = {topic["name"]: topic.get("remote_size_bytes") for topic in listed}
    assert sizes[name] > 80 * 8000 and sizes["ordinary"] is None
    assert b"REMOTE SIZE" in flyq("admin", "topics", "list", name, "ordinary", "--wide").out
    assert b"REMOTE SIZE" not in flyq("admin", "topics", "list", "ordinary", "--wide").out
