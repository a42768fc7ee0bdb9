"""Run with `flyq worker shop.handlers:create_invoice --topic orders --group billing`."""

import json

import flyq
from shop.models import Invoice


def create_invoice(record: flyq.ConsumerRecord) -> None:
    order = json.loads(record.value)
    # A handler can be called again after a crash, so a second call must change nothing.
    Invoice.objects.get_or_create(order_id=order["id"], defaults={"cents": order["cents"]})
