"""Decides when to wake librdkafka producers that may have stalled and then reconnected (see `stalled_offsets`).

Reconnecting does not always end the stall. The client allows one lookup per second, and counts an attempt that it could
not send because only the connection to the transaction coordinator was open. It sends nothing on that connection after
the handshake, so the coordinator cannot tell whose it is, and closes all such connections. It does so only a few times,
because the producer may be dead, or not use librdkafka.
"""

from __future__ import annotations

from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.transaction_image import TransactionState

WAKE_INTERVALS = (2.0, 4.0, 8.0, 16.0, 32.0)
"""The seconds before each attempt. By default, librdkafka takes up to 10 seconds to reconnect."""
_BROKER_ABORTS = ("timeout", "operator", "recovery")


class SilentProducers:
    """The transactions that their producers have not continued since they lost the connection to the coordinator."""

    def __init__(self, broker_id: int) -> None:
        self._broker_id = broker_id
        self._coordinated: set[tuple[int, int]] = set()  # (offsets partition, leader epoch)
        self._watched: dict[bytes, tuple[TransactionState, float, int]] = {}  # (state, start of the interval, attempts)

    def watch(self, state: TransactionState, now: float) -> None:
        """Note that the producer has lost its connection, or is about to. A repeated call restarts the wait."""
        self._watched[state.transactional_id] = state, now, 0

    def due(self, image: MetadataImage, now: float) -> list[bytes]:
        """Return the transactional ids whose producers should be woken now."""
        self._watch_inherited(image, now)
        due = []
        for name, (state, since, attempts) in list(self._watched.items()):
            if attempts == len(WAKE_INTERVALS) or not _is_silent(state, image.transactions.get(name)):
                del self._watched[name]
            elif now - since >= WAKE_INTERVALS[attempts]:
                self._watched[name] = state, now, attempts + 1
                due.append(name)
        return due

    def _watch_inherited(self, image: MetadataImage, now: float) -> None:
        """Watch the transactions that are open when this broker starts or becomes their coordinator."""
        if (groups := image.groups) is None:
            return
        known = self._coordinated
        self._coordinated = {(p.number, p.leader_epoch) for p in groups.partitions if p.coordinator == self._broker_id}
        if gained := {number for number, _ in self._coordinated - known}:
            for state in image.transactions.open_transactions():
                if groups.partition_of(state.transactional_id).number in gained:
                    self.watch(state, now)


def _is_silent(before: TransactionState, state: TransactionState | None) -> bool:
    if state is None:
        return False
    if state.opened:
        return (state.opened, state.partitions, state.offsets) == (before.opened, before.partitions, before.offsets)
    # A stalled producer does not notice that the broker has aborted its transaction.
    return state.init_stamp == before.init_stamp and state.ended is not None and state.ended.cause in _BROKER_ABORTS
