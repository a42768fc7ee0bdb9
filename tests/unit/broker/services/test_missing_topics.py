"""A broker whose metadata may be behind calls a topic unknown only once it has caught up (M22)."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flyq.broker.services import missing_topics
from flyq.broker.services.missing_topics import MissingTopicCheck
from flyq.model.errors import NotAvailable, NotReady
from flyq.model.request import Reply
from tests.support.metadata.cluster import MetadataCluster


class Follower:
    """Has the topic `old`, and learns of `new` with its first barrier."""

    broker_id, controller, is_doubtful = 3, 1, True

    def __init__(self):
        self.cluster, self.barriers, self.consensus = MetadataCluster(), 0, self
        self.cluster.create("old")
        self._check = MissingTopicCheck(self, self._describe, lambda names: names)

    def image(self):
        return self.cluster.image

    def leader(self):
        return self.controller

    def within(self, deadline):
        return self

    def metadata_may_be_behind(self):
        return self.is_doubtful

    async def barrier(self):
        self.barriers += 1
        await asyncio.sleep(0)
        if self.image().topic("new") is None:
            self.cluster.create("new")

    def _describe(self, request):
        return Reply([self.image().topic(name) is not None for name in request.message or ()])

    def ask(self, *names):
        return self._check(SimpleNamespace(message=names or None))


async def test_only_a_missing_topic_at_a_doubtful_broker_costs_a_barrier():
    follower = Follower()
    assert (follower.ask("old").message, follower.ask().message) == ([True], [])
    follower.is_doubtful = False
    assert follower.ask("absent").message == [False]
    follower.is_doubtful = True
    assert (await follower.ask("old", "new", "absent")).message == [True, True, False]
    assert follower.barriers == 1


async def test_requests_share_a_barrier_only_if_it_began_after_they_arrived():
    follower = Follower()
    await asyncio.gather(*(follower.ask("absent") for _ in range(20)))
    assert follower.barriers == 2


@pytest.mark.parametrize(("handler", "reply"), [(AsyncMock(return_value=Reply(1)), Reply(1)), (lambda _: None, None)])
async def test_a_delayed_request_gets_whatever_its_handler_returns(handler, reply):
    check = MissingTopicCheck(Follower(), handler, lambda names: names)
    assert await check(SimpleNamespace(message=["new"])) == reply


async def refused():
    raise NotAvailable("no controller")


@pytest.mark.parametrize(
    ("name", "value"), [("controller", None), ("barrier", refused), ("barrier", lambda: asyncio.Event().wait())]
)
async def test_a_broker_that_cannot_catch_up_gives_a_retriable_error(name, value, monkeypatch):
    monkeypatch.setattr(missing_topics, "CATCH_UP_SECONDS", 0.01)
    follower = Follower()
    setattr(follower, name, value)
    with pytest.raises(NotReady, match="broker 3 may be behind"):
        await follower.ask("new")
