"""Quota policies and their enforcement. Quota for partitions and producer ids is refunded if their creation fails."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from flyq.broker.cluster.producer_owners import owned_producer_number, owner_of
from flyq.metadata.controller.cluster import next_epoch
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import BrokerBusy
from flyq.model.messages.core import AlterTopicsRequest, CreateTopicsRequest
from flyq.model.messages.producer import NO_ID, InitProducerIdRequest
from flyq.model.messages.transaction import InitTransactionsRequest
from flyq.model.request import Reply, ServiceHandler, ServiceRequest, ServiceResult, map_reply
from flyq.security.quotas import BYTES_OUT, Quotas, rates_of

ItemCharges = Callable[[ServiceRequest[Any], MetadataImage], list[int]]
"""A function that returns how many partitions or producer ids each item (such as a topic) of a request creates."""


def _partitions_created(request: ServiceRequest[CreateTopicsRequest], image: MetadataImage) -> list[int]:
    message = request.message
    return [] if message.validate_only else [max(0, topic.partitions) for topic in message.topics]


def _partitions_added(request: ServiceRequest[AlterTopicsRequest], image: MetadataImage) -> list[int]:
    message = request.message
    if message.validate_only:
        return []
    pairs = [(alteration, image.topic(alteration.name)) for alteration in message.topics]
    return [
        max(0, alteration.partitions - len(topic.partitions)) if topic is not None and alteration.partitions else 0
        for alteration, topic in pairs
    ]


def _producer_ids_needed(request: ServiceRequest[InitProducerIdRequest], image: MetadataImage) -> list[int]:
    message = request.message
    if message.producer_id == NO_ID:
        return [1]
    # `number` is the id without the part that identifies its owner, or None if the caller is not that owner.
    number = owned_producer_number(message.producer_id, request.peer.principal, image)
    # A new id is allocated if the request's id belongs to another principal or has used up its epochs.
    return [int(number is None or next_epoch(image.producers, number, message.producer_epoch) is None)]


def _transactional_ids_needed(request: ServiceRequest[InitTransactionsRequest], image: MetadataImage) -> list[int]:
    state = image.transactions.get(request.message.transactional_id)
    return [int(state is None or state.owner != owner_of(request.peer.principal, image))]


class QuotaPolicy(NamedTuple):
    """The quotas of an operation. Every request counts against the request rate.

    Attributes:
        hourly: The name of the hourly limit that the operation is charged to, and the function that computes the
            charge for each item of a request.
        membership: The operation counts against the client's limit on groups. It is never throttled, so that a
            throttled consumer keeps its partitions.
    """

    hourly: tuple[str, ItemCharges] | None = None
    membership: bool = False


RATES = QuotaPolicy()
NEW_TOPICS = QuotaPolicy(("partitions", _partitions_created))
ADDED_PARTITIONS = QuotaPolicy(("partitions", _partitions_added))
PRODUCER_IDS = QuotaPolicy(("producer_ids", _producer_ids_needed))
TRANSACTIONAL_IDS = QuotaPolicy(("producer_ids", _transactional_ids_needed))
MEMBERSHIP = QuotaPolicy(membership=True)


def charge_rates(
    policy: QuotaPolicy, handler: ServiceHandler, quotas: Quotas, request: ServiceRequest, now: Callable[[], float]
) -> ServiceResult:
    """Call `handler`, charging the request, its payload and the reply's payload to the client's rate quotas.

    Raises `BrokerBusy` if the client is over quota, unless `policy.membership` is set.
    """
    client_quota, rates = quotas.client_quota(request.peer), rates_of(type(request.message))
    if not policy.membership and (wait := client_quota.wait(now(), 0, rates)) > 0:
        raise BrokerBusy(f"rate quota exceeded; retry in {wait:.1f} s", {"throttle_ms": math.ceil(wait * 1000)})
    client_quota.received(len(request.payload), now())
    if BYTES_OUT not in rates:
        return handler(request)
    client_quota.limit_read(request.message, now())

    def sent(reply: Reply) -> Reply:
        client_quota.sent(sum(map(len, reply.payload)), now())
        return reply

    return map_reply(handler(request), sent)


def with_creation_quotas(
    policy: QuotaPolicy,
    handler: ServiceHandler,
    quotas: Quotas,
    image: Callable[[], MetadataImage],
    now: Callable[[], float],
) -> ServiceHandler:
    """Wrap `handler` with the policy's limits on groups, partitions and producer ids."""
    if policy.membership:

        def handle_membership(request: ServiceRequest[Any]) -> ServiceResult:
            message = request.message
            if quotas.any_configured and getattr(message, "epoch", 0) >= 0:  # a negative epoch leaves the group
                quotas.track_group(request.peer, message.group, now())
            return handler(request)

        return handle_membership
    if policy.hourly is None:
        return handler
    limit, count = policy.hourly

    async def refund_failures(
        request: ServiceRequest, amounts: list[int], result: Awaitable[Reply | None]
    ) -> Reply | None:
        refund = sum(amounts)
        try:
            reply = await result
            results = getattr(reply.message, "topics", None) if reply is not None else None
            refund = sum(n for n, item in zip(amounts, results, strict=True) if item.error) if results else 0
            return reply
        finally:
            quotas.charge(request.peer, limit, -refund, now())

    def handle(request: ServiceRequest) -> ServiceResult:
        amounts = count(request, image()) if quotas.any_configured else []
        if not any(amounts):
            return handler(request)
        quotas.check(request.peer, limit, sum(amounts), now())
        quotas.charge(request.peer, limit, sum(amounts), now())
        result = handler(request)
        assert result is not None and not isinstance(result, Reply), "these handlers are coroutines"
        return refund_failures(request, amounts, result)

    return handle
