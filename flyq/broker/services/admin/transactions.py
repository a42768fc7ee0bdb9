"""Describes transactional ids, and aborts transactions for an operator."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.coordination.transactions import TransactionHandlers, unknown_id
from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.broker.services.proposer import Proposer
from flyq.broker.transactions.activity import TransactionActivity
from flyq.broker.transactions.decisions import check_producer
from flyq.host.concurrency.pacing import Paced, sorted_after
from flyq.metadata.commands.transaction_commands import AbortTransaction
from flyq.metadata.image.group_image import PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_TRANSACTIONAL_IDS_PER_REQUEST, MIB
from flyq.model.messages import transaction as t
from flyq.model.messages.core import error_fields
from flyq.model.names import group_text
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.model.security import ResourceKind, resource_name

_log = logging.getLogger("flyq.broker")

BARRIER_SECONDS = 10.0
PAGE_BYTES = MIB
"""No more descriptions are added to a response once their total size exceeds this."""


class TransactionAdminHandlers:
    """Shows only the ids, topics and groups that the principal may describe."""

    def __init__(
        self,
        context: ClusterContext,
        handlers: TransactionHandlers,
        authorizer: RequestAuthorizer,
        activity: TransactionActivity,
    ) -> None:
        self._activity = activity
        self._context = context
        self._handlers = handlers
        self._can_describe = authorizer.can_describe
        self._proposer = Proposer(context)

    async def describe(
        self, request: ServiceRequest[t.DescribeTransactionsRequest]
    ) -> Reply[t.DescribeTransactionsResponse]:
        """Describe ids after a Raft barrier, to include every acknowledged change. Raises `NotAvailable`."""
        await self._proposer.refresh(asyncio.get_running_loop().time() + BARRIER_SECONDS)
        message, image = request.message, self._context.image()
        if message.transactional_ids is None:
            return Reply(await self._page(message, request.peer, image))
        infos, size = [], 0
        for name in message.transactional_ids:
            if size > PAGE_BYTES:
                error = InvalidRequest("the response is too large; describe fewer transactional ids at once")
                infos.append(t.TransactionInfo(transactional_id=name, **error_fields(error)))
            else:
                infos.append(self._info(name, request.peer, image))
                size += _size(infos[-1])
        return Reply(t.DescribeTransactionsResponse(infos))

    async def _page(
        self, message: t.DescribeTransactionsRequest, peer: Peer, image: MetadataImage
    ) -> t.DescribeTransactionsResponse:
        ids = image.transactions.active if message.active_only else image.transactions.ids
        page, size = t.DescribeTransactionsResponse(), 0
        async for name in Paced(await sorted_after(ids, message.after)):
            if self._can_describe(peer, ResourceKind.TRANSACTIONAL_ID, resource_name(name)):
                if size > PAGE_BYTES or len(page.transactions) == MAX_TRANSACTIONAL_IDS_PER_REQUEST:
                    page.more = True
                    break
                page.transactions.append(self._info(name, peer, image))
                size += _size(page.transactions[-1])
        return page

    def _info(self, name: bytes, peer: Peer, image: MetadataImage) -> t.TransactionInfo:
        state = image.transactions.get(name)
        if state is None:
            return t.TransactionInfo(transactional_id=name, **error_fields(unknown_id(name)))
        unmarked = self._visible(state.unmarked, peer, image)
        coordinator = image.groups.partition_of(name).coordinator if image.groups is not None else None
        return t.TransactionInfo(
            transactional_id=name,
            state=state.state,
            producer_id=state.producer_id,
            producer_epoch=state.producer_epoch,
            timeout_ms=state.timeout_ms,
            started_ms=state.started_ms if state.opened else -1,
            partitions=self._visible(state.partitions, peer, image) if state.opened else unmarked,
            groups=[g for g in state.groups if self._can_describe(peer, ResourceKind.GROUP, resource_name(g))],
            coordinator=-1 if coordinator is None else coordinator,
            age_ms=max(0, self._context.wall_ms() - state.started_ms) if state.opened else -1,
            unmarked=unmarked,
            unmarked_ms=int(self._activity.unmarked_seconds(state) * 1000) if state.unmarked else -1,
        )

    def _visible(self, partitions: Iterable[PartitionKey], peer: Peer, image: MetadataImage) -> list[tuple[str, int]]:
        return sorted(
            (topic.name, number)
            for topic_id, number in partitions
            if (topic := image.topic_by_id(topic_id)) and self._can_describe(peer, ResourceKind.TOPIC, topic.name)
        )

    async def abort(self, request: ServiceRequest[t.AbortTransactionRequest], seen: int) -> t.TransactionResponse:
        """Abort the open transaction and fence its producer (T2). Call it through `TransactionHandlers.tracked`."""
        message = request.message
        check_producer(message.producer_id, message.producer_epoch)
        operation = AbortTransaction(message.transactional_id, message.producer_id, message.producer_epoch)
        result = await self._handlers.apply(operation)
        _log.warning(
            "the transaction of %r was aborted by %s", group_text(message.transactional_id), request.peer.principal,
            extra={"fields": {"event": "transaction_aborted"}},
        )  # fmt: skip
        return t.TransactionResponse(result.producer_id, result.producer_epoch, result.index)


def _size(info: t.TransactionInfo) -> int:
    """Return an upper bound for the encoded size of a description."""
    names = sum(len(topic) + 8 for topic, _ in (*info.partitions, *info.unmarked))
    names += sum(len(group) + 4 for group in info.groups)
    return 296 + len(info.transactional_id) + len(info.message) + names
