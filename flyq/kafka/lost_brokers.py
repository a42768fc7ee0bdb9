"""Which fenced brokers a Metadata response still lists.

Once Metadata omits a group's coordinator, librdkafka's next `send_offsets_to_transaction` stalls until
`stalled_offsets` wakes it. While the broker is listed, the failed connections make the client look for the new
coordinator at once, so a busy producer does not stall. Kafka lists a killed broker until its session expires, but FlyQ
can fence one in under a second, before the client's next commit.
"""

from __future__ import annotations

from collections.abc import Iterable

from flyq.metadata.image.image import BrokerState

LISTED_SECONDS = 15.0


class LostBrokers:
    """Remembers when each fenced broker was first seen."""

    def __init__(self) -> None:
        self._since: dict[int, tuple[BrokerState, float]] = {}

    def recent(self, brokers: Iterable[BrokerState], now: float) -> set[int]:
        """Return the ids of the fenced brokers that were first seen fenced less than `LISTED_SECONDS` ago."""
        known, self._since = self._since, {}
        for state in brokers:
            if state.fenced:
                # A broker that has returned and left again between two calls has a new state object.
                seen = known.get(state.broker_id)
                self._since[state.broker_id] = seen if seen and seen[0] is state else (state, now)
        return {broker_id for broker_id, (_, since) in self._since.items() if now - since < LISTED_SECONDS}
