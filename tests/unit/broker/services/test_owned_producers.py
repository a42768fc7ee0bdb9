"""A remembered check of a producer id holds for one principal, and until the metadata changes."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flyq.broker.cluster.producer_owners import check_owner, producer_id_for
from flyq.broker.services.writes import owned_producers
from flyq.broker.services.writes.owned_producers import OwnedProducers
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FencedProducer
from flyq.model.request import Peer
from flyq.model.security import SecurityView

pytestmark = pytest.mark.interpreted  # compiled code would refuse the fake batch headers

ANN, BOB = Peer(principal="User:ann"), Peer(principal="User:bob")
OPEN = MetadataImage("c")
SECURE = OPEN.with_security(1, SecurityView(enabled=True, secret=b"s" * 32, index=1))


def batches(*producer_ids):
    return [(0, SimpleNamespace(producer_id=producer_id)) for producer_id in producer_ids]


def id_of(peer, number=5):
    return producer_id_for(number, peer.principal, SECURE)


@pytest.fixture
def checks(monkeypatch):
    monkeypatch.setattr(owned_producers, "check_owner", checks := Mock(wraps=check_owner))
    return checks


def test_an_id_that_its_owner_has_used_is_refused_for_another_principal():
    producers = OwnedProducers()
    producers.check(batches(id_of(ANN)), ANN, SECURE)
    for _ in range(2):
        with pytest.raises(FencedProducer, match="not issued to User:bob"):
            producers.check(batches(id_of(BOB), id_of(ANN)), BOB, SECURE)


def test_ids_are_checked_once_authentication_is_enabled():
    producers = OwnedProducers()
    producers.check(batches(5), ANN, OPEN)
    with pytest.raises(FencedProducer):
        producers.check(batches(5), ANN, SECURE)


def test_an_id_is_checked_again_under_new_metadata():
    producers = OwnedProducers()
    producers.check(batches(id_of(ANN)), ANN, SECURE)
    with_new_secret = SECURE.with_security(2, SecurityView(enabled=True, secret=b"t" * 32, index=2))
    with pytest.raises(FencedProducer):
        producers.check(batches(id_of(ANN)), ANN, with_new_secret)


def test_only_the_first_use_of_an_id_with_an_owner_costs_a_check(checks):
    producers = OwnedProducers()
    producers.check(batches(5), ANN, OPEN)
    for _ in range(3):
        producers.check(batches(-1, id_of(ANN, 5), id_of(ANN, 6)), ANN, SECURE)
    assert checks.call_count == 2


def test_the_remembered_ids_are_limited(checks, monkeypatch):
    monkeypatch.setattr(owned_producers, "MAX_REMEMBERED_PRODUCERS", 2)
    OwnedProducers().check(batches(*(id_of(ANN, number) for number in (1, 2, 3, 1))), ANN, SECURE)
    assert checks.call_count == 4
