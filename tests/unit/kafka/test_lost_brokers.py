"""How long Metadata lists a fenced broker."""

from __future__ import annotations

from flyq.kafka.lost_brokers import LISTED_SECONDS, LostBrokers
from flyq.metadata.image.image import BrokerState


def broker(broker_id: int, fenced: bool) -> BrokerState:
    return BrokerState(broker_id, 1, b"", {}, fenced=fenced)


def test_each_fenced_broker_is_listed_for_a_limited_time() -> None:
    lost, first, second = LostBrokers(), broker(1, True), broker(2, True)
    assert lost.recent([first, broker(2, False)], 0) == {1}
    assert lost.recent([first, second], LISTED_SECONDS - 1) == {1, 2}
    assert lost.recent([first, second], LISTED_SECONDS) == {2}
    assert lost.recent([first, second], 2 * LISTED_SECONDS) == set()


def test_a_broker_that_is_fenced_again_is_listed_again() -> None:
    lost = LostBrokers()
    assert lost.recent([broker(1, True)], 0) == {1}
    assert lost.recent([broker(1, True)], 2 * LISTED_SECONDS) == {1}


def test_a_removed_broker_is_not_listed() -> None:
    lost = LostBrokers()
    assert lost.recent([broker(1, True)], 0) == {1}
    assert lost.recent([], 1) == set()
