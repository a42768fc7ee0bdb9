"""Generated applications commit no input without its output, exit truthfully, and outlive others' failures."""

import json
import os
import random
import subprocess
import sys
from collections import Counter

import pytest

import flyq
from flyq.testing import FlyqCluster
from tests.support.clients import generated_application
from tests.support.clients.generated_application import ALL_CHOICES, BAD, COUNT
from tests.support.seed import SEED
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

CASES = random.Random(SEED).sample(ALL_CHOICES, int(os.environ.get("FLYQ_TEST_APPLICATIONS") or 30))
OUTPUT = {"cleanup.policy": "compact", "validators": "record-size:100"}


@pytest.fixture(scope="module")
def cluster():
    """One broker is down, so the topics that need all three replicas have an outage."""
    with FlyqCluster() as cluster:
        with flyq.sync.connect(cluster.bootstrap_servers) as client:
            kinds = {"": {}, ".dead": {}, ".out": OUTPUT, ".stalled": {"min.insync.replicas": 3}}
            client.admin.create_topics(
                {
                    f"t{number}{suffix}": {"num_partitions": 1, "replication_factor": 3, "configs": configs}
                    for number in range(len(CASES))
                    for suffix, configs in kinds.items()
                }
            )
        cluster.kill(3)
        yield cluster


@pytest.fixture
def client(cluster):
    with flyq.sync.connect(cluster.bootstrap_servers) as client:
        yield client


def keys_in(client, topic):
    return {int(record.key) for batch in client.read(topic) for record in batch.records}


@pytest.mark.extended_except(first=10)
@pytest.mark.parametrize("number", range(len(CASES)), ids=["-".join(map(str, choices)) for choices in CASES])
def test_an_application(cluster, client, number):
    name, choices = f"t{number}", CASES[number]
    with client.producer() as producer:
        producer.send_many(name, [(b"%d" % offset, b"") for offset in range(COUNT)])
    arguments = json.dumps([cluster.bootstrap_servers, name, choices])
    command = [sys.executable, "-m", generated_application.__name__, arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    events, report = Counter(result.stdout.splitlines()), result.stdout + result.stderr
    client.admin.alter_configs(f"{name}.stalled", {"min.insync.replicas": 1})
    stored = keys_in(client, f"{name}.out") | keys_in(client, f"{name}.stalled")
    dead = keys_in(client, f"{name}.dead")
    committed = sum(each.offset for each in client.admin.group_offsets(name).values())

    if choices.place == "request":
        assert committed == COUNT and not events["raised"], report
        assert all(offset in stored or events[f"saw {offset}"] for offset in range(COUNT)), report
    else:
        assert set(range(committed)) <= stored | dead, report
    if choices.failure in ("none", "outage"):
        assert (committed, dead) == (COUNT, set()), report
    elif choices.uses_argument and choices.failure != "timeout":
        assert (committed, dead) == (COUNT, {BAD}), report
    if choices.reader != "list":
        assert all(events[f"returned {offset}"] <= 1 for offset in range(COUNT)), report

    is_lost = events[f"accepted {COUNT}"] and COUNT not in stored and not events["raised at the end"]
    assert events[f"accepted {COUNT}"], report
    assert result.returncode == (120 if is_lost else 0), report
