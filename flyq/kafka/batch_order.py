"""Keeps an idempotent producer's batch from overtaking an earlier one that was refused (P6). No I/O.

A partition that has no state for a Kafka producer accepts any sequence number. If it refused the first batch and then
accepted the second, the first could never be written. So only the client's oldest unacknowledged batch may set the
starting sequence of such a producer.
"""

from __future__ import annotations

MAX_STREAMS = 4_096
_SEQUENCE_MODULUS = 2**31


class BatchOrder:
    """The sequence of the newest unacknowledged batch of each stream on one connection.

    A stream is one producer's batches to one partition, identified by a hash of partition, producer id and epoch.
    """

    __slots__ = ("_newest_sequence",)

    def __init__(self) -> None:
        self._newest_sequence: dict[int, int] = {}

    def has_unacknowledged(self, stream: int) -> bool:
        """Return whether this connection has received a batch of `stream` that it has not acknowledged."""
        return stream in self._newest_sequence

    def received(self, stream: int, sequence: int) -> bool:
        """Record a batch, and return whether it is the oldest one that the client has yet to deliver.

        Clients retry in order, so a batch whose sequence is no higher than the previous batch's starts a retry. This
        rule also unblocks a client that gave up on a refused batch or delivered it to another leader.
        """
        previous = self._newest_sequence.pop(stream, None)
        self._newest_sequence[stream] = sequence
        if len(self._newest_sequence) > MAX_STREAMS:
            del self._newest_sequence[next(iter(self._newest_sequence))]
        return previous is None or (previous - sequence) % _SEQUENCE_MODULUS < _SEQUENCE_MODULUS // 2

    def acknowledged(self, stream: int, sequence: int) -> None:
        if self._newest_sequence.get(stream) == sequence:
            del self._newest_sequence[stream]
