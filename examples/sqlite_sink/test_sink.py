import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from sink import Order, Receipt

import flyq

COMMAND = """
worker sink:store --lifespan sink:lifespan --topic orders --group sink --concurrency 1
--batch-size 500 --batch-wait 100ms --attempts 2 --backoff 100ms --dead-letter-topic orders.dlq
--outage-on sqlite3:OperationalError --max-outage 1h
--value-codec sink:Order --output-key-codec text --output-value-codec sink:Receipt
"""


@pytest.mark.parametrize("options", ["", "--isolate --transactional-id sink --rate-limit 1000/s"])
def test_each_order_is_stored_and_has_a_receipt_or_is_a_dead_letter(flyq_broker, tmp_path, options):
    for topic in ("orders", "receipts", "orders.dlq"):
        flyq_broker.create_topic(topic, 2)
    orders = [Order(number, f"customer{number % 10}", 100 + number) for number in range(1200)]
    encode = flyq.codecs.json(Order).encode
    invalid = [b"not JSON", encode(Order(-1, "eve", 0))]
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, client.producer() as producer:
        values = [*map(encode, orders[:1100]), *invalid, *map(encode, orders[1100:])]
        producer.send_many("orders", [(b"%d" % number, value) for number, value in enumerate(values)])

    path = tmp_path / "orders.sqlite3"
    environment = {**os.environ, "DATABASE": str(path), "FLYQ_BOOTSTRAP_SERVERS": flyq_broker.bootstrap_servers}
    command = [sys.executable, "-m", "flyq", *COMMAND.split(), *options.split()]
    with subprocess.Popen(command, cwd=Path(__file__).parent, env=environment) as worker:
        try:
            flyq_broker.wait_for_group("sink", "orders", timeout=120)
        finally:
            worker.terminate()
    assert worker.returncode == 0

    with closing(sqlite3.connect(path)) as database:
        assert [Order(*row) for row in database.execute("SELECT * FROM orders ORDER BY id")] == orders
    receipts = flyq_broker.read_records("receipts", value_deserializer=flyq.codecs.json(Receipt))
    found = [(each.value.order_id, each.value.cents, each.key.decode()) for each in receipts if each.value and each.key]
    assert len(found) == len(receipts)
    assert sorted(found) == [(order.id, order.cents, order.customer) for order in orders]
    assert sorted(letter.value or b"" for letter in flyq_broker.read_records("orders.dlq")) == invalid
