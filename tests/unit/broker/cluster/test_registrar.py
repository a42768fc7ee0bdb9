"""Registration of a broker incarnation (B1) and the raising of the feature level (M9), against a scripted consensus."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count
from typing import Any

import pytest

from flyq.broker.cluster import registrar as joining_module
from flyq.broker.cluster.registrar import BrokerRegistrar
from flyq.host.clock import SystemClock
from flyq.metadata.commands.commands import (
    BrokerEndpoint,
    Command,
    RegisterBroker,
    SetFeatureLevel,
    decode_command,
    encode_command,
)
from flyq.metadata.machine import MetadataMachine
from flyq.model.errors import (
    FlyqError,
    InvalidRequest,
    NotAvailable,
    OutcomeUnknown,
    StorageFailed,
    StorageFull,
)
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import PartitionId
from flyq.raft.interfaces import Applied
from flyq.replica.liveness import registration
from flyq.storage.files.file_cache import FileCache
from flyq.storage.manager import LogManager, OpenReport
from tests.support.clock import ManualClock
from tests.support.storage.sim_filesystem import SimFileSystem
from tests.support.waiting import until

ENDPOINTS = {"client": BrokerEndpoint("h", 1)}


class World:
    """A data directory and the metadata. `script`: the outcomes of the next proposals before one is applied."""

    def __init__(self) -> None:
        self.fs = SimFileSystem(1)
        self.machine = MetadataMachine("c")
        self.index = 0
        self.script: list[FlyqError] = []
        self.proposed: list[Command] = []
        self.lost = False
        self.raised: list[int] = []
        self.room = False

    def logs(self) -> LogManager:
        logs = LogManager(self.fs, "/data", "c", ManualClock(), FileCache(), broker_id=1)
        logs.lock()
        return logs

    async def propose(self, command: bytes) -> Applied:
        decoded = decode_command(command)
        self.proposed.append(decoded)
        if self.script:
            error = self.script.pop(0)
            if isinstance(error, OutcomeUnknown):
                self.apply(command)
            raise error
        return Applied(self.index, self.apply(command))

    def apply(self, command: bytes) -> Any:
        self.index += 1
        return self.machine.apply(self.index, command)

    def joining(self, logs: LogManager, **options: Any) -> BrokerRegistrar:
        return BrokerRegistrar(
            logs,
            1,
            lambda: self.machine.image,
            SystemClock(),
            self.propose,
            make_room=lambda: self.room,
            on_incarnation_increased=lambda incarnation_tracker: self.raised.append(incarnation_tracker.incarnation),
            **options,
        )


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining_module, "WAIT_SECONDS", 0.001)
    monkeypatch.setattr(registration, "RETRY_SECONDS", 0.002)


async def test_a_registration_is_persisted() -> None:
    world = World()
    logs = world.logs()
    joining = world.joining(logs)
    assert joining.reason
    await joining.join(ENDPOINTS, "a", OpenReport())
    known = world.machine.image.brokers[1]
    assert (known.incarnation, known.nonce, known.rack) == (1, logs.incarnation_tracker.nonce, "a")
    assert joining.reason == "saving the registration to disk"
    logs.close_all(clean=False)
    again = world.logs()
    assert again.incarnation_tracker.tried == ((1, known.nonce), (2, again.incarnation_tracker.nonce))


async def test_a_used_incarnation_number_is_raised(caplog: pytest.LogCaptureFixture) -> None:
    world = World()
    other = RegisterBroker(1, 7, bytes(16), ENDPOINTS, tried=[(7, bytes(16))])
    world.apply(encode_command(other))
    logs = world.logs()
    await world.joining(logs).join(ENDPOINTS, None, OpenReport())
    assert world.machine.image.brokers[1].incarnation == logs.incarnation_tracker.incarnation == 8
    assert world.raised == [8]
    assert "a later incarnation of broker 1, number 7: this data directory is outdated" in caplog.text


@pytest.mark.parametrize("error", [NotAvailable("there is no leader"), OutcomeUnknown("lost")])
async def test_registration_is_retried_until_applied(error: FlyqError) -> None:
    world = World()
    world.script = [error, type(error)(error.message)]
    await world.joining(world.logs()).join(ENDPOINTS, None, OpenReport())
    assert world.machine.image.brokers[1].incarnation == 1
    # an unknown outcome that took effect is seen in metadata, and not proposed again
    assert len(world.proposed) == (1 if isinstance(error, OutcomeUnknown) else 3)


async def test_the_reason_for_waiting_is_reported() -> None:
    world = World()
    seen: list[str] = []
    joining = world.joining(world.logs())
    propose: Callable[[bytes], Any] = world.propose

    async def watching(command: bytes) -> Applied:
        seen.append(joining.reason)
        applied: Applied = await propose(command)
        return applied

    joining._propose = watching
    world.script = [NotAvailable("there is no leader")]
    await joining.join(ENDPOINTS, None, OpenReport())
    assert seen[1] == "there is no leader"


@pytest.mark.parametrize("error", [StorageFailed("eio"), InvalidRequest("no")])
async def test_a_non_retriable_error_is_raised(error: FlyqError) -> None:
    world = World()
    world.script = [error]
    with pytest.raises(type(error)):
        await world.joining(world.logs()).join(ENDPOINTS, None, OpenReport())


async def test_a_permanent_refusal_is_raised() -> None:
    """M9: a cluster at a level that this version does not speak."""
    world = World()
    world.machine.image = world.machine.image.with_feature_level(1, HIGHEST_LEVEL + 1)
    world.index = 1
    with pytest.raises(
        FlyqError, match=f"supports feature level {HIGHEST_LEVEL}, but the cluster is at level {HIGHEST_LEVEL + 1}"
    ):
        await world.joining(world.logs()).join(ENDPOINTS, None, OpenReport())


async def test_a_full_disk_uses_the_reserve_or_stops_a_standalone_broker() -> None:
    world = World()
    world.script, world.room = [StorageFull("full")], True
    await world.joining(world.logs(), retry_errors=False).join(ENDPOINTS, None, OpenReport())
    assert 1 in world.machine.image.brokers
    world = World()
    world.script = [StorageFull("full")]
    with pytest.raises(StorageFull):
        await world.joining(world.logs(), retry_errors=False).join(ENDPOINTS, None, OpenReport())
    world = World()
    world.script = [StorageFull("full")]
    await world.joining(world.logs()).join(ENDPOINTS, None, OpenReport())
    assert 1 in world.machine.image.brokers


async def test_recording_the_incarnation_waits_for_space_unless_standalone() -> None:
    """Chaos found it: a broker that started on a full disk ended once it was registered."""

    def full(world: World) -> BrokerRegistrar:
        """The disk stays full until the fifth attempt to free space."""
        world.apply(encode_command(RegisterBroker(1, 7, bytes(16), ENDPOINTS, tried=[(7, bytes(16))])))
        joining = world.joining(world.logs())
        world.fs.limit_space(0)
        request_count = count(1)

        def make_room() -> bool:
            if next(request_count) == 5:
                world.fs.limit_space(None)
            return False

        joining._make_room = make_room
        return joining

    world = World()
    await full(world).join(ENDPOINTS, None, OpenReport())
    assert world.machine.image.brokers[1].incarnation == 8
    alone = full(World())
    alone._retry_errors = False
    with pytest.raises(StorageFull):
        await alone.join(ENDPOINTS, None, OpenReport())


async def test_damage_is_reported() -> None:
    world = World()
    report = OpenReport(missing=[PartitionId(9, 1)])
    await world.joining(world.logs()).join(ENDPOINTS, None, report)
    assert world.proposed[0].damaged == [(9, 1)]


def register(world: World, broker: int, level: int) -> None:
    known = world.machine.image.brokers.get(broker)
    incarnation = known.incarnation + 1 if known else 1
    world.apply(encode_command(RegisterBroker(broker, incarnation, bytes(16), ENDPOINTS, level=level)))


async def joined(world: World, **options: Any) -> BrokerRegistrar:
    registrar = world.joining(world.logs(), **options)
    await registrar.join(ENDPOINTS, None, OpenReport())
    world.proposed.clear()
    return registrar


async def test_the_level_is_raised_once() -> None:
    registrar = await joined(world := World())
    for _ in range(2):
        await registrar.raise_level()
    assert world.proposed == [SetFeatureLevel(HIGHEST_LEVEL)]
    assert world.machine.image.feature_level == HIGHEST_LEVEL


async def test_the_level_waits_for_every_registered_broker(caplog: pytest.LogCaptureFixture) -> None:
    world = World()
    register(world, 2, 12)
    register(world, 3, 3)
    registrar = await joined(world)
    raising = asyncio.create_task(registrar.raise_level())
    await until(lambda: registrar.reason.startswith("brokers 2, 3 last ran"))
    register(world, 3, HIGHEST_LEVEL)
    await until(lambda: registrar.reason.startswith("broker 2 last ran"))
    assert not raising.done() and not world.proposed
    register(world, 2, HIGHEST_LEVEL)
    await raising
    assert world.machine.image.feature_level == HIGHEST_LEVEL
    assert caplog.text.count("docs/operations/upgrades.md") == 2


@pytest.mark.parametrize("error", [NotAvailable("there is no leader"), OutcomeUnknown("lost"), StorageFull("full")])
async def test_raising_the_level_is_retried(error: FlyqError) -> None:
    registrar = await joined(world := World())
    world.script = [error]
    await registrar.raise_level()
    assert world.machine.image.feature_level == HIGHEST_LEVEL


async def test_a_standalone_broker_uses_the_reserve_to_raise_the_level() -> None:
    registrar = await joined(world := World(), retry_errors=False)
    world.script = [StorageFull("full")]
    with pytest.raises(StorageFull):
        await registrar.raise_level()
    world.script, world.room = [StorageFull("full")], True
    await registrar.raise_level()
    assert world.machine.image.feature_level == HIGHEST_LEVEL
