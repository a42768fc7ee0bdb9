"""A produce request as a `ProduceRequest` and its payload, which is how all but Kafka's clients send it.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Sequence

from flyq.broker.services.context import LogContext
from flyq.broker.services.partition_errors import client_partition_error
from flyq.broker.write_request import API, Write, WriteRequest
from flyq.model.errors import FencedLeaderEpoch, FlyqError, InvalidRequest, NotLeader
from flyq.model.messages.core import ProduceRequest, ProduceResponse, ProduceResult, error_fields
from flyq.model.request import Reply, ServiceRequest
from flyq.net.client_activity import ClientActivity


class MessageWrites(WriteRequest):
    """The result is a `Reply` with the errors of partitions, or None for acks=0."""

    def __init__(self, request: ServiceRequest[ProduceRequest], context: LogContext) -> None:
        """Raises `InvalidRequest` if the partitions' sizes do not add up to the length of the payload."""
        message = request.message
        payload = request.payload
        super().__init__(request.peer, message.acks, message.timeout_ms, message.format, request.stages)
        self._context = context
        self.transactional_id = message.transactional_id
        if self.transactional_id is not None:
            self.add_partitions = message.add_partitions
        size = len(payload)
        start = 0
        for item in message.partitions:
            end = start + item.size
            data = payload if item.size == size else payload[start:end]  # a lone partition needs no new view
            self.writes.append(Write(item.topic_id, item.partition, data, item.leader_epoch, item.resume))
            start = end
        if start != size:
            check_sizes(message, payload)

    def response(self) -> Reply[ProduceResponse] | None:
        if self.acks:
            return Reply(ProduceResponse([_result(write) for write in self.writes]), (), self.payload_released)
        self._count_unacknowledged()
        self._raise_if_wrong_leader()
        return None

    def _count_unacknowledged(self) -> None:
        """Count the outcomes for the client. The listener counts only those in replies."""
        activity: ClientActivity | None = self.peer.activity
        if activity is None:
            return
        for write in self.writes:
            if write.error is not None:
                activity.failed(API, type(write.error).__name__, write.topic_id)
            else:
                records = write.next_offset - write.base_offset
                activity.count(activity.writes, write.topic_id, self.peer.remote, len(write.data), records)

    def _raise_if_wrong_leader(self) -> None:
        """Without a response, a client that routes its own requests would lose records until its metadata expires."""
        if self.peer.forward:  # the broker forwards this client's requests to the leader
            return
        for write in self.writes:
            if isinstance(write.error, NotLeader | FencedLeaderEpoch):
                raise client_partition_error(self._context, write.id, write.error)


def _result(write: Write) -> ProduceResult:
    if write.error is not None:
        assert isinstance(write.error, FlyqError)  # any other exception fails the whole request
        return ProduceResult(topic_id=write.topic_id, partition=write.partition, **error_fields(write.error))
    # Positional arguments, for speed. The first three are the error fields.
    return ProduceResult(
        0, "", None, write.topic_id, write.partition, write.base_offset, write.next_offset, [*write.offsets],
        [*write.append_times],
    )  # fmt: skip


def check_sizes(message: ProduceRequest, payload: memoryview) -> None:
    """Raise `InvalidRequest` unless the partitions' sizes add up to the length of the payload."""
    total = sum(partition.size for partition in message.partitions)
    if total != len(payload):
        raise InvalidRequest(f"the sizes of the partitions add up to {total} bytes, the payload has {len(payload)}")


def select_payload(message: ProduceRequest, payload: memoryview, positions: Sequence[int]) -> list[memoryview]:
    """Return views of the batches of the partitions with the indexes `positions`, merging adjacent ones.

    The caller must have called `check_sizes`.
    """
    starts = [0]
    for partition in message.partitions:
        starts.append(starts[-1] + partition.size)
    views: list[memoryview] = []
    index = 0
    while index < len(positions):
        end = index
        while end + 1 < len(positions) and positions[end + 1] == positions[end] + 1:
            end += 1
        piece = payload[starts[positions[index]] : starts[positions[end] + 1]]
        if len(piece):
            views.append(piece)
        index = end + 1
    return views


def join_buffers(pieces: Sequence[memoryview]) -> memoryview:
    """Return the pieces as one writable buffer, copying only if there are several."""
    return pieces[0] if len(pieces) == 1 else memoryview(bytearray().join(pieces))
