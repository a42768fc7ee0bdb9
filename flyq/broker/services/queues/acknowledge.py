"""Applies the acknowledgements of share groups, and responds once they are stored (Q3)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from flyq.broker.services.context import LogContext
from flyq.broker.services.partition_errors import client_partition_error
from flyq.broker.services.queues.driver import ShareDriver
from flyq.broker.services.queues.requests import holder_of, lock_ms_of, share_group
from flyq.model.errors import FlyqError, InvalidRequest, LeaseExpired, RequestTimedOut, ShareSessionNotFound
from flyq.model.ids import PartitionId
from flyq.model.messages.share import ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgeResult
from flyq.model.request import Reply, ServiceRequest, ServiceResult

MAX_TIMEOUT_MS = 60_000


class PendingAcknowledgement:
    """One request."""

    def __init__(
        self, context: LogContext, driver: ShareDriver, request: ServiceRequest[ShareAcknowledgeRequest]
    ) -> None:
        self._context, self._driver, self._message = context, driver, request.message
        self._holder = holder_of(request)
        self._results = [
            ShareAcknowledgeResult(topic_id=p.topic_id, partition=p.partition) for p in self._message.partitions
        ]
        lock_ms = lock_ms_of(share_group(context.image(), self._message.group))
        self._reply = Reply(ShareAcknowledgeResponse(self._results, lock_ms))
        self._unsettled: dict[int, Callable[[FlyqError | None], None]] = {}
        self._future: asyncio.Future[Reply[ShareAcknowledgeResponse]] | None = None

    def start(self) -> ServiceResult[ShareAcknowledgeResponse]:
        """Apply the request. Raises `InvalidRequest` or `ShareSessionNotFound`."""
        message, leader, moment = self._message, self._driver.leader, self._driver.moment()
        if len({(item.topic_id, item.partition) for item in message.partitions}) < len(message.partitions):
            raise InvalidRequest("a request must have all acknowledgements of a partition in one item")
        for position, item in enumerate(message.partitions):
            token = self._unsettled[position] = partial(self._settle, position)
            try:
                self._context.partitions.get(PartitionId(item.topic_id, item.partition))
                self._results[position].refused = leader.acknowledge(
                    token, (message.group, item.topic_id, item.partition), self._holder, item.acknowledgements, moment
                )
            except ShareSessionNotFound:
                raise
            except FlyqError as error:
                token(error)
        if message.fetch_id:
            leader.renew_fetch(message.group, message.fetch_id, moment.now)
        if message.flush:
            leader.flush()
        self._driver.execute_outputs()
        if not self._unsettled:
            return self._reply
        loop = asyncio.get_running_loop()
        timer = loop.call_later(min(message.timeout_ms, MAX_TIMEOUT_MS) / 1000, self._time_out)
        self._future = loop.create_future()
        self._future.add_done_callback(lambda _: timer.cancel())
        return self._future

    def _settle(self, position: int, error: FlyqError | None) -> None:
        if self._unsettled.pop(position, None) is None:
            return
        # No checkpoint confirms a renewal, so an isolated leader must send the worker to look for its successor.
        if error is None and self._future is None and not self._context.lease_held():
            error = LeaseExpired()
        if error is not None:
            result = self._results[position]
            error = client_partition_error(self._context, PartitionId(result.topic_id, result.partition), error)
            result.error, result.message, result.details = error.code, error.message, error.details or None
            result.refused = []
            self._context.metrics.item_error("share_acknowledge", error.code)
        if not self._unsettled and self._future is not None and not self._future.done():
            self._future.set_result(self._reply)

    def _time_out(self) -> None:
        cause = f" ({self._driver.failure})" if self._driver.failure else ""
        for position, token in list(self._unsettled.items()):
            result = self._results[position]
            self._driver.leader.forget(token, (self._message.group, result.topic_id, result.partition))
            token(RequestTimedOut(f"the acknowledgement was not stored in time{cause}; it may still be, so repeat it"))
