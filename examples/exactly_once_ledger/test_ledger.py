"""Kills the worker and the brokers while transfers arrive, then checks every account's balance."""

import json
import os
import subprocess
import sys
from collections import Counter
from dataclasses import asdict

import ledger
import pytest
from ledger import ENTRIES, GROUP, REJECTED, TRANSFERS, Transfer

import flyq

ACCOUNTS = ["alice", "bob", "carol", "dave", "erin"]
PER_ROUND = 500
TIMEOUT = 120


@pytest.fixture
def start_worker(flyq_cluster):
    workers = []

    def start():
        environment = os.environ | {"FLYQ_BOOTSTRAP_SERVERS": flyq_cluster.bootstrap_servers}
        workers.append(subprocess.Popen([sys.executable, ledger.__file__, "one"], env=environment))
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill()
        worker.wait()


def test_balances_stay_exact(flyq_cluster, start_worker):
    for topic in (TRANSFERS, ENTRIES, REJECTED):
        flyq_cluster.create_topic(topic, partitions=3)
    sent: list[Transfer] = []

    with flyq.sync.connect(flyq_cluster.bootstrap_servers) as client, client.producer() as producer:

        def send_round():
            """Send more transfers, and return as soon as the worker has written an entry, committed or not."""
            transfers = [
                Transfer(ACCOUNTS[n % 5], ACCOUNTS[n % 3], n) for n in range(len(sent) + 1, len(sent) + PER_ROUND + 1)
            ]
            sent.extend(transfers)
            with client.consumer(ENTRIES, isolation_level="read_uncommitted") as entries:
                records = [(t.payer.encode(), json.dumps(asdict(t)).encode()) for t in transfers]
                assert producer.send_many(TRANSFERS, records).first_error is None
                assert entries.getmany(timeout_ms=TIMEOUT * 1000)

        producer.send_and_wait(TRANSFERS, b"not a transfer")
        worker = start_worker()
        for partition in (0, 1):
            send_round()
            worker.kill()
            worker.wait()
            worker = start_worker()

            send_round()
            leader = flyq_cluster.leader(ENTRIES, partition)
            flyq_cluster.kill(leader)
            send_round()
            flyq_cluster.restart(leader)

    flyq_cluster.wait_for_group(GROUP, TRANSFERS, timeout=TIMEOUT)
    entries = flyq_cluster.read_records(ENTRIES, 2 * len(sent), timeout=TIMEOUT)

    balances: Counter[str] = Counter()
    for entry in entries:
        assert entry.key is not None and entry.value is not None
        balances[entry.key.decode()] += int(entry.value)
    expected: Counter[str] = Counter()
    for transfer in sent:
        expected[transfer.payer] -= transfer.cents
        expected[transfer.payee] += transfer.cents
    assert len(entries) == 2 * len(sent)
    assert balances == expected
    assert [letter.value for letter in flyq_cluster.read_records(REJECTED, 1, timeout=TIMEOUT)] == [b"not a transfer"]
