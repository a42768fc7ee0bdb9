"""Applies a step to many topics or groups. A retriable error ends the run, and any other goes to the report."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from flyq.client.bulk.concurrency import for_each
from flyq.kafka_import.destination import Destination
from flyq.kafka_import.offsets import GroupPlan
from flyq.kafka_import.plan import TopicCopy
from flyq.kafka_import.report import Report
from flyq.kafka_import.source.apis import named
from flyq.kafka_import.source.groups import SourceGroup
from flyq.model.errors import FlyqError


async def for_topics(topics: Iterable[TopicCopy], step: Callable[[TopicCopy], Awaitable[None]], report: Report) -> None:
    """Skip the topics that have failed, and mark those that fail now."""

    async def attempt(topic: TopicCopy) -> None:
        if not await _succeeds(topic.name, step(topic), report):
            topic.failed = True

    await for_each([topic for topic in topics if not topic.failed], attempt)


async def write_offsets(flyq: Destination, plans: Iterable[tuple[SourceGroup, GroupPlan]], report: Report) -> None:
    await for_each(plans, lambda item: _succeeds(f"group {item[0].name}", flyq.write_offsets(*item), report))


async def _succeeds(name: str, step: Awaitable[None], report: Report) -> bool:
    try:
        await step
    except FlyqError as error:
        if error.retriable:
            raise named(name, error) from None
        report.fail(name, error)
        return False
    return True
