"""create_topics (2), delete_topics (3), alter_topics (4): one result per topic asked, in that order."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar, cast

from flyq.broker.services.controller import Change, Controller
from flyq.broker.services.interfaces import Services
from flyq.model.errors import FlyqError
from flyq.model.messages.core import (
    AlterTopicsRequest,
    CreateTopicsRequest,
    DeleteTopicsRequest,
    TopicResult,
    TopicsResponse,
)
from flyq.protocol.codec import error_fields
from flyq.protocol.request import Reply, Request

T = TypeVar("T")


class _AdminHandler:
    """Topics of one request are changed side by side; one topic's error does not touch the others."""

    api = ""

    def __init__(self, services: Services) -> None:
        self._controller = Controller(services)
        self._metrics = services.metrics

    async def _each(
        self, items: Sequence[T], name_of: Callable[[T], str], change: Callable[[T], Awaitable[Change]]
    ) -> Reply:
        async def one(item: T) -> TopicResult:
            name = name_of(item)
            try:
                done = await change(item)
            except FlyqError as error:
                self._metrics.item_error(self.api, error.code)
                return TopicResult(name=name, **error_fields(error))
            return TopicResult(name=name, topic_id=done.topic_id, partitions=done.partitions)

        return Reply(TopicsResponse(await asyncio.gather(*map(one, items))))


class CreateTopicsHandler(_AdminHandler):
    """Answers when every new partition can be written."""

    api = "create_topics"

    async def __call__(self, request: Request) -> Reply:
        """Raises nothing; see `_each`."""
        message = cast(CreateTopicsRequest, request.message)
        deadline = _deadline(message.timeout_ms)
        return await self._each(
            message.topics,
            lambda topic: topic.name,
            lambda topic: self._controller.create(topic, deadline, dry_run=message.validate_only),
        )


class DeleteTopicsHandler(_AdminHandler):
    """Answers when no partition of the topics is served any more."""

    api = "delete_topics"

    async def __call__(self, request: Request) -> Reply:
        """Raises nothing; see `_each`."""
        message = cast(DeleteTopicsRequest, request.message)
        deadline = _deadline(message.timeout_ms)
        return await self._each(message.topics, lambda name: name, lambda name: self._controller.delete(name, deadline))


class AlterTopicsHandler(_AdminHandler):
    """Answers when the change is in effect here."""

    api = "alter_topics"

    async def __call__(self, request: Request) -> Reply:
        """Raises nothing; see `_each`."""
        message = cast(AlterTopicsRequest, request.message)
        deadline = _deadline(message.timeout_ms)
        return await self._each(
            message.topics,
            lambda topic: topic.name,
            lambda topic: self._controller.alter(topic, deadline, dry_run=message.validate_only),
        )


def _deadline(timeout_ms: int) -> float:
    return asyncio.get_running_loop().time() + timeout_ms / 1000
