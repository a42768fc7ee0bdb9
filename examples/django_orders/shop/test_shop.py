"""Tests the view, the outbox and the handler together, against a real broker."""

import pytest
from django.core.management import call_command

import flyq
from flyq.outbox import publish_pending
from flyq.outbox.django import DjangoStore, publish
from shop.handlers import create_invoice
from shop.models import Invoice

pytestmark = pytest.mark.django_db


@pytest.fixture
def published(flyq_broker):
    """Return a function that empties the outbox and returns the topic's records."""
    flyq_broker.create_topic("orders")

    def published():
        with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
            publish_pending(client, DjangoStore())
        return flyq_broker.read_records("orders")

    return published


def test_an_order_gets_one_invoice_even_if_it_is_handled_twice(client, published):
    response = client.post("/orders", {"customer": "alice", "cents": 1250}, "application/json")
    [record] = published()
    create_invoice(record)
    create_invoice(record)
    assert list(Invoice.objects.values_list("order_id", "cents")) == [(response.json()["id"], 1250)]


def test_an_invalid_order_is_not_published(client, published):
    assert client.post("/orders", {"customer": "alice"}, "application/json").status_code == 400
    assert published() == []


def test_publishing_needs_a_transaction():
    with pytest.raises(flyq.errors.UsageError, match="atomic"):
        publish("orders", "{}")


def test_the_migrations_match_the_models(capsys):
    call_command("makemigrations", check=True)
    assert "No changes" in capsys.readouterr().out
