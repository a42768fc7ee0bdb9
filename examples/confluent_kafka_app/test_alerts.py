"""Tests a Kafka application by giving it the fixture's address."""

import threading
from concurrent.futures import ThreadPoolExecutor

import alerts
import pytest


@pytest.fixture(autouse=True)
def application(flyq_broker):
    flyq_broker.create_topic("readings", partitions=3)
    flyq_broker.create_topic("alerts")
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        running = pool.submit(alerts.run, flyq_broker.kafka_bootstrap_servers, stop)
        yield
        stop.set()
        running.result()


def test_only_high_temperatures_raise_alerts(flyq_broker):
    flyq_broker.send("readings", b'{"celsius": 21}', key=b"office")
    flyq_broker.send("readings", b'{"celsius": 95}', key=b"boiler", headers={"trace": b"7"})

    flyq_broker.wait_for_group("alerting")

    [alert] = flyq_broker.read_records("alerts")
    assert (alert.key, alert.value, dict(alert.headers)) == (b"boiler", b'{"celsius": 95}', {"trace": b"7"})
