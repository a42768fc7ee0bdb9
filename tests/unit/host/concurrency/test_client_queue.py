"""The queue that drops work whose client has left, and refuses what it cannot serve in time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from flyq.host.concurrency.client_queue import ClientQueue
from flyq.model.errors import BrokerBusy
from flyq.model.request import Peer

MAX_WAIT = 2000.0


class Held:
    """A queue whose only slot is taken. `served` lists the work that has run."""

    def __init__(self, queue: ClientQueue) -> None:
        self.queue = queue
        self.served: list[str] = []

    async def add(self, name: str, peer: Peer | None) -> asyncio.Task[None]:
        async def work() -> None:
            async with self.queue.turn(peer):
                self.served.append(name)

        task = asyncio.create_task(work())
        await asyncio.sleep(0)
        return task


@pytest.fixture
async def held() -> Held:
    queue = ClientQueue("reads", max_wait_ms=int(MAX_WAIT * 1000))
    await queue.acquire(Peer())
    return Held(queue)


@pytest.fixture
async def advance(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    loop = asyncio.get_running_loop()

    def advance(seconds: float) -> None:
        before = loop.time
        monkeypatch.setattr(loop, "time", lambda: before() + seconds)

    return advance


async def test_work_runs_in_order_unless_its_client_has_left(held: Held, advance: Callable[[float], None]) -> None:
    leaving, http = Peer(), Peer(is_lost=lambda: True)
    peers = {"first": Peer(), "closed": leaving, "lost": http, "own": None, "last": Peer()}
    tasks = [await held.add(name, peer) for name, peer in peers.items()]
    leaving.closed = True
    advance(2)
    held.queue.release()
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert held.served == ["first", "own", "last"] and not held.queue.is_busy
    assert [isinstance(outcome, BrokerBusy) for outcome in outcomes] == [False, True, True, False, False]


async def test_a_half_closed_client_is_served_if_it_need_not_wait(held: Held) -> None:
    held.queue.release()
    await (await held.add("half-closed", Peer(closed=True)))
    assert held.served == ["half-closed"]


async def test_a_long_wait_refuses_new_work_and_then_ends(held: Held, advance: Callable[[float], None]) -> None:
    oldest, own = await held.add("oldest", Peer()), await held.add("own", None)
    advance(0.3 * MAX_WAIT)
    timely = await held.add("timely", Peer())
    advance(0.3 * MAX_WAIT)
    with pytest.raises(BrokerBusy, match="too many reads are waiting"):
        (await held.add("refused", Peer())).result()
    advance(0.5 * MAX_WAIT)
    with pytest.raises(BrokerBusy):
        await oldest
    held.queue.release()
    await asyncio.gather(own, timely)
    assert held.served == ["own", "timely"]


async def test_a_cancelled_waiter_causes_no_refusal(held: Held, advance: Callable[[float], None]) -> None:
    cancelled = await held.add("cancelled", Peer())
    cancelled.cancel()
    await asyncio.wait([cancelled])
    advance(MAX_WAIT)
    later = await held.add("later", Peer())
    held.queue.release()
    await later
    assert held.served == ["later"] and not held.queue.is_busy
