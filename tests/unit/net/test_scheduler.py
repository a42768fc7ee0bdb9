"""The order in which requests of one event loop iteration are served and their responses are written."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager

import pytest

from flyq.net import scheduler as module
from flyq.net.scheduler import Outbox, Scheduler


class Rig:
    def __init__(self):
        self.events = []
        self.scheduler = Scheduler(self.combining)

    @contextmanager
    def combining(self):
        self.events.append("begin")
        yield
        self.events.append("end")

    def request(self, name):
        outbox = Outbox(self.scheduler, lambda data: self.events.append(f"write {data.decode()}"))

        def serve():
            self.events.append(f"serve {name}")
            outbox.add(name.encode())
            if not self.scheduler.is_serving_group:
                outbox.send()

        self.scheduler.serve(serve)


async def test_a_lone_request_is_served_at_once_in_every_iteration():
    rig = Rig()
    for name in "ab":
        rig.request(name)
        assert rig.events == [f"serve {name}", f"write {name}"]
        rig.events.clear()
        await asyncio.sleep(0)
        assert rig.events == []


@pytest.mark.interpreted
async def test_later_requests_of_an_iteration_are_served_together_before_their_responses(monkeypatch):
    monkeypatch.setattr(module, "_MAX_GROUP_SECONDS", 3600)
    rig = Rig()
    for name in "abc":
        rig.request(name)
    await asyncio.sleep(0)
    assert rig.events == ["serve a", "write a", "begin", "serve b", "serve c", "end", "write b", "write c"]


@pytest.mark.interpreted
async def test_responses_are_written_between_slow_requests(monkeypatch):
    monkeypatch.setattr(module, "_MAX_GROUP_SECONDS", -1)
    rig = Rig()
    for name in "abc":
        rig.request(name)
    await asyncio.sleep(0)
    assert rig.events[2:] == ["begin", "serve b", "end", "write b", "serve c", "write c"]


@pytest.mark.parametrize("step", ["serve", "write"])
async def test_a_bug_in_one_connection_does_not_stop_the_others(step):
    rig, reported = Rig(), []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["exception"]))
    rig.request("a")
    if step == "serve":
        rig.scheduler.serve(lambda: 1 / 0)
    else:
        Outbox(rig.scheduler, lambda _: 1 / 0).add(b"c")
    rig.request("b")
    await asyncio.sleep(0)
    assert "write b" in rig.events and [type(error) for error in reported] == [ZeroDivisionError]
