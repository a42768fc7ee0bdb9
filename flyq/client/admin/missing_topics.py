"""Creates the topics that FlyQ's own workers and relays need."""

from __future__ import annotations

from contextlib import suppress

from flyq.client.admin.admin import Admin
from flyq.client.options import NewTopic
from flyq.model.errors import TopicExists, UnknownTopic


async def create_if_missing(admin: Admin, name: str, topic: NewTopic) -> None:
    """Look the topic up first, so that an existing one needs neither the permission nor the quota to create it."""
    try:
        await admin.describe_topics([name])
    except UnknownTopic:
        with suppress(TopicExists):
            await admin.create_topics({name: topic})
