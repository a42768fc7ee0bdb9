"""Quotas of what is counted by number: new partitions, producer ids, groups. Calls that ask for some pass through here;
what they do not get is given back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, cast

from flyq.broker.cluster.producer_owners import number_of
from flyq.metadata.controller.cluster import next_epoch
from flyq.metadata.image.image import MetadataImage
from flyq.model.messages.core import AlterTopicsRequest, CreateTopicsRequest
from flyq.model.messages.group import GroupHeartbeatRequest
from flyq.model.messages.producer import NO_ID, InitProducerIdRequest
from flyq.protocol import apis
from flyq.protocol.apis import Api
from flyq.protocol.request import Handler, Reply, Request
from flyq.security.quotas import Quotas

Count = Callable[[Request, MetadataImage], list[int]]
"""What each item of a request asks for."""


def _created(request: Request, image: MetadataImage) -> list[int]:
    message = cast(CreateTopicsRequest, request.message)
    return [] if message.validate_only else [max(0, topic.partitions) for topic in message.topics]


def _added(request: Request, image: MetadataImage) -> list[int]:
    message = cast(AlterTopicsRequest, request.message)
    if message.validate_only:
        return []
    known = [(wanted, image.topic(wanted.name)) for wanted in message.topics]
    return [
        max(0, wanted.partitions - len(topic.partitions)) if topic is not None and wanted.partitions else 0
        for wanted, topic in known
    ]


def _identified(request: Request, image: MetadataImage) -> list[int]:
    message = cast(InitProducerIdRequest, request.message)
    if message.producer_id == NO_ID:
        return [1]
    number = number_of(message.producer_id, request.peer.principal, image)
    # who has another's id, or one whose epochs are used up, gets a new one
    return [int(number is None or next_epoch(image.producers, number, message.producer_epoch) is None)]


_COUNTED: dict[int, tuple[str, Count]] = {
    apis.CREATE_TOPICS.key: ("partitions", _created),
    apis.ALTER_TOPICS.key: ("partitions", _added),
    apis.INIT_PRODUCER_ID.key: ("producer_ids", _identified),
}


def limited(
    api: Api, handler: Handler, quotas: Quotas, image: Callable[[], MetadataImage], now: Callable[[], float]
) -> Handler:
    """`handler`, for those who may have what they ask for. `now`: seconds of the clock that quotas go by."""
    if api is apis.GROUP_HEARTBEAT:

        def member(request: Request) -> Reply | Awaitable[Reply | None] | None:
            message = cast(GroupHeartbeatRequest, request.message)
            if quotas.is_set and message.epoch >= 0:  # below, it leaves
                quotas.joins(request.peer, message.group, now())
            return handler(request)

        return member
    if api.key not in _COUNTED:
        return handler
    limit, count = _COUNTED[api.key]

    async def later(request: Request, amounts: list[int], result: Awaitable[Reply | None]) -> Reply | None:
        missed = sum(amounts)
        try:
            reply = await result
            answers = getattr(cast(Any, reply).message, "topics", None) if reply is not None else None
            missed = sum(n for n, item in zip(amounts, answers, strict=True) if item.error) if answers else 0
            return reply
        finally:
            quotas.took(request.peer, limit, -missed, now())

    def handle(request: Request) -> Reply | Awaitable[Reply | None] | None:
        amounts = count(request, image()) if quotas.is_set else []
        if not any(amounts):
            return handler(request)
        quotas.check(request.peer, limit, sum(amounts), now())
        quotas.took(request.peer, limit, sum(amounts), now())
        result = handler(request)
        assert result is not None and not isinstance(result, Reply), "these handlers are coroutines"
        return later(request, amounts, result)

    return handle
