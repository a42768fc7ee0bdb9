"""One broker's share of a producer's requests: how many are under way, and who waits because that is enough for now."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.client.producer.queues import PartitionQueue


class InFlightRequests:
    """To one broker. What waits has no other way until somebody lets it go on."""

    __slots__ = ("in_flight", "waiting")

    def __init__(self) -> None:
        self.in_flight = 0
        self.waiting: list[PartitionQueue] = []

    def wait(self, queues: Sequence[PartitionQueue]) -> None:
        """There are enough requests under way."""
        hold(queues)
        self.waiting.extend(queues)

    def go_on(self) -> None:
        """There may be room, or another way."""
        for queue in self.waiting:
            queue.retry_at = 0.0
        self.waiting.clear()


def hold(queues: Sequence[PartitionQueue]) -> None:
    """Not ready until somebody says so."""
    for queue in queues:
        queue.retry_at = float("inf")
