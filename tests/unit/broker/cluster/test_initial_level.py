"""The level on which the founders of a new cluster agree (M23)."""

import pytest

from flyq.broker.cluster.initial_level import agreed_level
from flyq.metadata.image.image import BrokerState, MetadataImage


@pytest.mark.parametrize(
    ("offer", "supported", "incarnation", "level"),
    [(13, 13, 4, 13), (8, 13, 1, 8), (1, 13, 1, 1), (None, 12, 1, 12), (None, 13, 1, 13), (None, 12, 2, 1)],
)
def test_the_lowest_offer_decides(offer, supported, incarnation, level):
    brokers = {1: BrokerState(1, 1, b"", {}, level=13), 2: BrokerState(2, incarnation, b"", {}, level=supported)}
    assert agreed_level(MetadataImage("c", brokers=brokers), {1: 13, 2: offer}) == level


@pytest.mark.parametrize("supported", [12, 13])
def test_an_added_broker_counts_with_the_level_that_it_supports(supported):
    brokers = {1: BrokerState(1, 1, b"", {}, level=13), 4: BrokerState(4, 2, b"", {}, level=supported)}
    assert agreed_level(MetadataImage("c", brokers=brokers), {1: 13}) == supported
