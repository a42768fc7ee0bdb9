"""A bridge from `logging`, such as Loguru's, takes the first frame outside `logging` for the origin of a line."""

import logging
import sys

import flyq
from flyq.testing import FlyqBroker


class Bridge(logging.Handler):
    def __init__(self):
        super().__init__()
        self.origins = []

    def emit(self, record):
        frame = sys._getframe(1)
        while frame.f_code.co_filename == logging.__file__:
            frame = frame.f_back
        self.origins.append(frame.f_code.co_name)


def test_lines_are_attributed_to_the_application_in_every_thread(monkeypatch):
    def charge(value=None):
        log.warning("charged")
        return value

    class Listener:
        def on_partitions_assigned(self, partitions):
            charge()

    log, bridge = logging.getLogger("shop"), Bridge()
    monkeypatch.setattr(log, "handlers", [bridge])
    with FlyqBroker() as broker, flyq.sync.connect(broker.bootstrap_servers) as client:
        broker.create_topic("orders")
        charge()
        with client.producer() as producer:
            producer.send("orders", b"book").add_done_callback(charge)
        options = {"group_id": "g", "auto_offset_reset": "earliest", "value_deserializer": charge}
        with client.consumer("orders", listener=Listener(), **options) as consumer:
            consumer.getone()
    assert bridge.origins == ["charge"] * 4
