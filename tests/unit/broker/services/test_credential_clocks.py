"""Changes of users and tokens while one clock is wrong, or while a broker is too old to record a deletion."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flyq.broker.cluster.cluster_clock import KEEP_SECONDS, REFRESH_SECONDS, ClusterClock
from flyq.broker.services.admin.security import SecurityController
from flyq.metadata.commands.security_commands import CreateToken, CreateUser, Scram
from flyq.metadata.controller.security import EXPIRED_TOKEN_RETENTION_MS
from flyq.model.errors import BrokerUnreachable, InvalidRequest, UnknownUser
from flyq.model.messages import security as s
from tests.support.clock import ManualClock
from tests.support.metadata.cluster import MetadataCluster

NOW = ManualClock().wall_ms()
HOUR = 3_600_000
ERROR = 90 * 24 * HOUR
PRECISION = 1_000
OLD, NEW = "a" * 16, "b" * 16
CREATE, ALTER, DELETE = s.Change


class Brokers:
    """Broker 1 of a cluster with the user `ann`. It handles the requests, and each machine has its own clock."""

    def __init__(self, world: Any, count: int) -> None:
        self.metadata = MetadataCluster(count)
        self.metadata.do(CreateUser("ann", 0, Scram(bytes(16), 4096, bytes(32), bytes(32))))
        self.clocks = {name: ManualClock() for name in ("client", 1, 2, 3)}
        self.unreachable: set[int] = set()
        self.cluster_clock = world.cluster.cluster_clock = ClusterClock(self.clocks[1])
        self.cluster_clock.start(1, self, lambda: self.metadata.image)
        world.configure(image=lambda: self.metadata.image)
        world.cluster.consensus = self.metadata
        self.security = SecurityController(world.cluster)
        self._deadline = asyncio.get_running_loop().time() + 600

    async def call(self, peer: int, method: int, body: bytes, *, timeout: float) -> tuple[bytes, Any]:
        if peer in self.unreachable:
            raise BrokerUnreachable("down")
        return await ClusterClock(self.clocks[peer]).respond(1, body, memoryview(b""))

    def advance(self, seconds: float) -> None:
        for clock in self.clocks.values():
            clock.advance(seconds)

    async def user(self, kind: s.Change, name: str = "ann", *, dry_run: bool = False) -> bool:
        change, client_ms = s.UserChange(kind, name), self.clocks["client"].wall_ms()
        return await self.security.change_user(change, self._deadline, dry_run=dry_run, client_ms=client_ms)

    async def token(self, kind: s.Change, lifetime_ms: int | None = HOUR, *, without_clock: bool = False) -> int:
        change = s.TokenChange(kind, "ann", NEW, bytes(32), lifetime_ms=lifetime_ms)
        client_ms = None if without_clock else self.clocks["client"].wall_ms()
        await self.security.change_token(change, self._deadline, client_ms=client_ms)
        return self.security.view.tokens[NEW].expires_ms

    async def rotate(self, *, without_clock: bool = False) -> int:
        scram, sha512 = (
            s.Scram(bytes(16), 4096, b"k" * 32, bytes(32)),
            s.ScramSha512(b"s" * 16, 4096, *[bytes(64)] * 2),
        )
        client_ms = None if without_clock else self.clocks["client"].wall_ms()
        request = s.RotatePasswordRequest("ann", scram, sha512, HOUR, client_ms=client_ms)
        await self.security.rotate_password(request, self._deadline)
        return self.security.view.users["ann"].previous_expires_ms


@pytest.fixture
async def start(world: Any):
    started: list[Brokers] = []

    def start(count: int, wrong: str | int = 1, error_ms: int = 0) -> Brokers:
        started.append(brokers := Brokers(world, count))
        brokers.clocks[wrong].step_wall(error_ms)
        return brokers

    yield start
    for brokers in started:
        await brokers.cluster_clock.stop()


@pytest.mark.parametrize("error_ms", [ERROR, -ERROR])
@pytest.mark.parametrize("wrong", ["client", 1, 2])
async def test_three_brokers_ignore_one_wrong_clock(start, wrong, error_ms) -> None:
    brokers = start(3, wrong, error_ms)
    ends = [await brokers.token(CREATE), await brokers.token(ALTER), await brokers.rotate()]
    assert [*ends, await brokers.rotate(without_clock=True)] == pytest.approx([NOW + HOUR] * 4, abs=PRECISION)
    assert brokers.cluster_clock.wall_ms() == pytest.approx(NOW, abs=PRECISION)
    await brokers.user(DELETE)
    expected = NOW + ERROR if (wrong, error_ms) == ("client", ERROR) else NOW
    assert NOW <= brokers.security.view.revocations["ann"] <= expected + PRECISION


@pytest.mark.parametrize("error_ms", [ERROR, -ERROR])
@pytest.mark.parametrize("wrong", ["client", 1])
async def test_one_broker_refuses_a_lifetime_that_it_cannot_know(start, wrong, error_ms) -> None:
    brokers = start(1, wrong, error_ms)
    is_ahead = brokers.clocks[1].wall_ms() > brokers.clocks["client"].wall_ms()
    refusal = f"the broker's clock is 90 d 0 h {'ahead of' if is_ahead else 'behind'} this client's"
    if is_ahead:
        with pytest.raises(InvalidRequest, match=refusal):
            await brokers.token(CREATE)
        assert await brokers.token(CREATE, lifetime_ms=None) == 0
    else:
        assert await brokers.token(CREATE) == brokers.clocks[1].wall_ms() + HOUR
    with pytest.raises(InvalidRequest, match=refusal):
        await brokers.token(ALTER)
    with pytest.raises(InvalidRequest, match=refusal):
        await brokers.rotate()


@pytest.mark.parametrize("error_ms", [120_000, -120_000])
@pytest.mark.parametrize("wrong", ["client", 1])
async def test_a_small_difference_gives_the_earlier_end(start, wrong, error_ms) -> None:
    brokers = start(1, wrong, error_ms)
    ends = [await brokers.token(CREATE), await brokers.token(ALTER), await brokers.rotate()]
    assert ends == [NOW + min(error_ms, 0) + HOUR] * 3


async def test_a_released_client_works_with_one_broker(start) -> None:
    assert await start(1).rotate(without_clock=True) == NOW + HOUR


async def test_the_client_decides_between_two_brokers(start) -> None:
    brokers = start(2, 2, ERROR)
    with pytest.raises(InvalidRequest, match="behind another broker's"):
        await brokers.rotate(without_clock=True)
    assert await brokers.rotate() == NOW + HOUR


@pytest.mark.parametrize("without_clock", [False, True])
@pytest.mark.parametrize("count", [1, 2, 3])
async def test_a_fast_broker_removes_only_tokens_that_are_really_old(start, count, without_clock) -> None:
    brokers = start(count, 1, ERROR)
    brokers.metadata.do(CreateToken("c" * 16, "ann", bytes(32), 0, NOW - EXPIRED_TOKEN_RETENTION_MS - HOUR))
    brokers.metadata.do(CreateToken(OLD, "ann", bytes(32), 0, NOW + HOUR))
    await brokers.token(CREATE, lifetime_ms=None, without_clock=without_clock)
    assert brokers.security.view.tokens.keys() == {OLD, NEW}


@pytest.mark.parametrize("error_ms", [ERROR, -ERROR])
@pytest.mark.parametrize("wrong", ["client", 1])
async def test_a_deletion_is_never_dated_early_and_a_late_date_is_corrected(start, wrong, error_ms) -> None:
    brokers = start(1, wrong, error_ms)
    assert await brokers.user(DELETE)
    await brokers.user(CREATE)
    assert brokers.security.view.revocations["ann"] == max(NOW, NOW + error_ms)
    brokers.clocks[wrong].step_wall(-error_ms)
    await brokers.user(DELETE)
    await brokers.user(CREATE)
    assert brokers.security.view.revocations["ann"] == NOW


async def test_slow_clocks_do_not_move_a_deletion_back(start) -> None:
    brokers = start(1)
    await brokers.user(DELETE)
    brokers.clocks[1].step_wall(-ERROR)
    await brokers.user(CREATE)
    assert brokers.security.view.revocations["ann"] == NOW


async def test_the_clocks_of_unreachable_brokers_count_for_a_while(start) -> None:
    brokers = start(3)
    assert (await brokers.cluster_clock.read(None)).now_ms == NOW
    brokers.unreachable = {2, 3}
    brokers.clocks[1].step_wall(ERROR)
    brokers.advance(REFRESH_SECONDS)
    assert (await brokers.cluster_clock.read(None)).now_ms == brokers.clocks[2].wall_ms() + PRECISION
    brokers.advance(KEEP_SECONDS)
    assert (await brokers.cluster_clock.read(None)).now_ms == brokers.clocks[1].wall_ms()


async def test_only_a_real_deletion_is_recorded(start) -> None:
    brokers = start(3)
    with pytest.raises(UnknownUser):
        await brokers.user(DELETE, "bob")
    assert await brokers.user(DELETE, dry_run=True)
    assert brokers.security.view.users and not brokers.security.view.revocations
    assert await brokers.user(DELETE) and brokers.security.view.revocations == {"ann": NOW}


async def test_a_fast_machine_that_also_runs_the_client_removes_no_token(start) -> None:
    brokers = start(1, 1, ERROR)
    brokers.clocks["client"] = brokers.clocks[1]
    brokers.metadata.do(CreateToken(OLD, "ann", bytes(32), 0, NOW + HOUR))
    await brokers.token(CREATE, lifetime_ms=None)
    assert brokers.security.view.tokens.keys() == {OLD, NEW}


@pytest.mark.parametrize("is_slow_at_deletion", [False, True])
async def test_a_slow_machine_that_also_runs_the_client_revives_nothing(start, is_slow_at_deletion) -> None:
    brokers = start(1, 1, -ERROR if is_slow_at_deletion else 0)
    brokers.clocks["client"] = brokers.clocks[1]
    await brokers.user(DELETE)
    brokers.clocks[1].step_wall(ERROR if is_slow_at_deletion else -ERROR)
    await brokers.user(CREATE)
    assert brokers.security.view.revocations["ann"] == NOW
