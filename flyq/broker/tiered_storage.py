"""A broker's part in tiered storage: its background work, and its agreement with the others on one store (U1).

A DESCRIBE_REMOTE_STORE request has the body `[marker]`. Its response is `[problem, disk_low]`. If `marker` is not null,
`problem` says why the responder has no store, or cannot read the marker with that id. An empty id is not read. If
`marker` is null and the disk is low, the payload is the number of bytes that it needs freed, as a big-endian u64.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, NamedTuple

import msgspec

from flyq.broker.cluster.control_plane import ControlPlane
from flyq.broker.cluster.disk_reserve_proposer import DiskReserveProposer
from flyq.broker.cluster.metadata_watch import COMMIT_RECORDS
from flyq.broker.resources import BrokerResources
from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import start_loop
from flyq.host.filesystem import Buffer
from flyq.host.remote_store.object_store import StoreUnavailable
from flyq.metadata.commands.commands import Command, encode_command
from flyq.metadata.commands.remote_commands import HoldRemoteRemovals
from flyq.metadata.controller.remote_logs import uses_store
from flyq.metadata.image.image import MetadataImage
from flyq.model import cbor
from flyq.model.errors import FlyqError, InvalidConfig, InvalidRequest, NotReady, RequestTimedOut
from flyq.model.messages.backup import Lineage
from flyq.model.settings.tiered_config import REMOTE_STORAGE
from flyq.remote.checked_store import NO_STORE, CheckedStore
from flyq.remote.marker import marker_error, write_marker
from flyq.replica.manager import PartitionManager
from flyq.replica.peers.calls import Method
from flyq.replica.tiering.descriptions import Describer
from flyq.replica.tiering.driver import Tiering
from flyq.replica.tiering.removal import Remover
from flyq.replica.tiering.verification import Verifier
from flyq.storage.datadir.copy_guard import removal_obstacle

_log = logging.getLogger("flyq.remote")

MANY_OBJECTS = 1_000_000
_MARKER_INTERVAL_SECONDS = 5.0
_DISK_INTERVAL_SECONDS = 1.0
_ENABLE_SECONDS = 8.0
"""Limits each request to the store while a topic is enabled, so that the client gets the reason, and no timeout."""
_ASK_AGAIN_SECONDS = 0.2
_PROPOSE_SECONDS = 30.0
_IF_LOST = "; if the store is lost for good, run `flyq admin store give-up`"
_MarkerId = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,32}\Z")]


class _PeerStatus(NamedTuple):
    problem: str
    shortfall: int


class TieredStorage:
    """It also runs on a broker without a store, which must keep the records of tiered topics and report the outage."""

    def __init__(
        self,
        resources: BrokerResources,
        lineage: Lineage | None,
        control_plane: ControlPlane,
        partitions: PartitionManager,
    ) -> None:
        settings, self._context = resources.settings, partitions.context
        self._broker_id, self._control_plane = settings.broker_id, control_plane
        self._proposer = DiskReserveProposer(control_plane.consensus, resources.disk_reserve.make_room)
        self._store = None if self._context.remote is None else self._context.remote.store
        self._guard = partial(removal_obstacle, resources.fs, settings.data_dir, lineage)
        self._obstacle: str | None = None
        self._new_id, self._writing = "", asyncio.Lock()
        self.store = CheckedStore(self._store, lambda: self._image().remote.store_id)
        self.remover = Remover(
            self.store, self._image, self._propose, control_plane.consensus.is_leader, self._removal_obstacle
        )
        self.verifier = Verifier(
            self.store, self._context.remote, self._image, control_plane.consensus.barrier, partitions.directory
        )
        self._describer = Describer(self.store, self._image, resources.defaults.values, self.remover.abandoned)
        self.tiering = Tiering(
            self._context,
            partitions.driver,
            partitions.directory,
            self.store,
            self._propose,
            self.remover.abandoned,
            settings.housekeeping_seconds,
            self.verifier,
        )
        self.object_count = 0
        """The rows of all remote logs, as of the last check of the marker."""
        control_plane.serve(Method.DESCRIBE_REMOTE_STORE, self._respond)
        self._had_objects = uses_store(self._image())
        self._store_id, self._has_store_id = "", asyncio.Event()
        self._metadata_changed()
        control_plane.add_listener(self._metadata_changed, ignores=COMMIT_RECORDS)
        self._tasks = [start_loop("flyq-remote-store", self._run)]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.tiering.stop()

    def problems(self) -> list[str]:
        """Return why this broker cannot reach the store, upload, confirm or remove objects, and which rows are lost."""
        image = self._image()
        if not image.remote.store_id or not uses_store(image):
            return []
        if self.store.problem:
            return [f"the remote store is unavailable: {self.store.problem}{_IF_LOST}", *self.verifier.problems()]
        found = [*self.tiering.blocked_evictions(), *self.verifier.problems(), *filter(None, [self.remover.problem])]
        for failed, action in (
            (self.tiering.upload_problems(), "upload to"),
            (self.tiering.eviction_problems(), "free their disks, because they cannot read from"),
        ):
            for partition in sorted(failed)[:1]:
                reason = f"{image.partition_name(partition)}: {failed[partition]}"
                found.append(f"{len(failed)} partition(s) cannot {action} the remote store; {reason}")
        for partition in self.tiering.led:
            if (log := image.remote_log(partition)) is not None and (ranges := log.missing_ranges()):
                lost = f"{image.partition_name(partition)} from offset {ranges[0][0]} to {ranges[-1][1] - 1}"
                found.append(f"the metadata lacks the remote store's objects of {lost}; delete those records")
        return found

    def _image(self) -> MetadataImage:
        return self._control_plane.machine.image

    def _metadata_changed(self, *_: object) -> None:
        if (store_id := self._image().remote.store_id) != self._store_id:
            self._store_id = store_id
            self.store.forget()
            self._has_store_id.set()

    async def _propose(self, command: Command) -> None:
        try:
            async with asyncio.timeout(_PROPOSE_SECONDS):
                applied = await self._proposer(encode_command(command))
        except TimeoutError:
            raise RequestTimedOut("the change was not confirmed in time and may still take effect") from None
        applied.result.reply.unwrap()

    # -- enabling a topic ---------------------------------------------------------------------------------

    async def agree_on_store(self, dry_run: bool) -> str:
        """Return the id of a marker that every live broker has just read. Raises `InvalidConfig` or `NotReady`.

        While no topic uses the recorded store, a new marker can replace its own. A dry run writes none.
        """
        image = self._image()
        store_id = image.remote.store_id
        if not (store_id and (uses_store(image) or not await self._marker_problem(store_id))):
            store_id = "" if dry_run else await self._write_marker()
        brokers = sorted((image.brokers.keys() - image.fenced) | {self._broker_id})
        problems = await asyncio.gather(*(self._problem_of(broker, store_id) for broker in brokers))
        for broker, problem in zip(brokers, problems, strict=True):
            if problem:
                problem += _IF_LOST if uses_store(image) and all(problems) else ""
                raise InvalidConfig(f"{REMOTE_STORAGE}=true: broker {broker} cannot use the remote store: {problem}")
        return store_id

    async def _write_marker(self) -> str:
        assert self._store is not None
        try:
            async with asyncio.timeout(_ENABLE_SECONDS), self._writing:  # the topics of a request share one marker
                if not self._new_id or await self._marker_problem(self._new_id):
                    await write_marker(self._store, new_id := secrets.token_hex(16))
                    self._new_id = new_id
        except (StoreUnavailable, TimeoutError) as error:
            reason = str(error) or f"{self._store.url} does not respond"
            raise InvalidConfig(f"{REMOTE_STORAGE}=true: the remote store cannot be written: {reason}") from None
        return self._new_id

    async def _marker_problem(self, store_id: str) -> str:
        if self._store is None:
            return NO_STORE
        return store_id and str(await marker_error(self._store, store_id, _ENABLE_SECONDS) or "")

    async def _problem_of(self, broker: int, store_id: str) -> str:
        if broker == self._broker_id:
            return await self._marker_problem(store_id)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _ENABLE_SECONDS
        while broker not in self._image().fenced:
            try:
                return (await self._ask(broker, store_id, _ENABLE_SECONDS + 1)).problem
            except FlyqError as error:
                if not error.retriable:
                    return error.message
                if loop.time() >= deadline:
                    raise NotReady(f"broker {broker} cannot check the remote store yet: {error.message}") from None
            await asyncio.sleep(_ASK_AGAIN_SECONDS)
        return ""

    async def _ask(self, broker: int, store_id: str | None, timeout: float) -> _PeerStatus:
        calls = self._control_plane.calls
        assert calls is not None
        request = cbor.encode([store_id])
        body, payload = await calls.call(broker, Method.DESCRIBE_REMOTE_STORE, request, timeout=timeout)
        try:
            problem, is_low = msgspec.convert(cbor.decode(body), tuple[str, bool])
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"invalid description of a remote store: {error}") from None
        return _PeerStatus(problem, int.from_bytes(payload, "big") if is_low else 0)

    async def _respond(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        try:
            (store_id,) = msgspec.convert(cbor.decode(body), tuple[_MarkerId | None])
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"invalid request for a remote store: {error}") from None
        problem = "" if store_id is None else await self._marker_problem(store_id)
        shortfall = await self._context.measure_shortfall() if store_id is None and self._context.disk_low else 0
        return cbor.encode([problem, shortfall > 0]), [shortfall.to_bytes(8, "big")] if shortfall else []

    # -- background work ----------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Start the other loops only once a store is recorded, so that other clusters pay nothing for them."""
        if self._store is not None and not self._had_objects:
            await self._removal_obstacle()  # notes a copy that was made while there were no objects
        await self._has_store_id.wait()
        self._tasks += [
            start_loop("flyq-tiering", self.tiering.run),
            start_loop("flyq-remote-removal", self.remover.run, lambda: self.tiering.led),
            start_loop("flyq-remote-comparison", self.verifier.run, lambda: self.tiering.led),
            start_loop("flyq-remote-descriptions", self._describer.run, lambda: self.tiering.led),
            start_loop("flyq-remote-marker", self._watch_store),
            start_loop("flyq-remote-disks", self._watch_disks),
        ]

    async def _removal_obstacle(self) -> str:
        """U9. The metadata keeps the hold, because a broker that joins a copied cluster has no copied disk."""
        is_held = self._image().remote.holds_removals
        if self._obstacle != "" or is_held:
            guard = partial(self._guard, has_objects=self._had_objects, is_held=is_held)
            self._obstacle, must_hold = await asyncio.to_thread(guard)
            if must_hold != is_held:
                with suppress(FlyqError):  # the obstacle is then reported again
                    await self._propose(HoldRemoteRemovals(must_hold))
        return self._obstacle

    async def _watch_store(self) -> None:
        """Notice an outage even if there is nothing to upload."""
        while True:
            if uses_store(self._image()):
                had_problem = self.store.problem
                with suppress(StoreUnavailable):
                    await self.store.check()
                if self.store.problem and not had_problem:
                    _log.warning("the remote store is unavailable: %s", self.store.problem)
            logs = list(self._image().remote.logs.values())
            count = sum([log.object_count async for log in Paced(logs)])
            if count >= MANY_OBJECTS > self.object_count:
                _log.warning("tiered topics have %d objects, each of which enlarges every metadata snapshot", count)
            self.object_count = count
            await asyncio.sleep(_MARKER_INTERVAL_SECONDS)

    async def _watch_disks(self) -> None:
        """U6: only a leader evicts, so it must know that a follower's disk is low before that disk is full."""

        async def shortfall_of(broker: int) -> int:
            if broker == self._broker_id:
                return await self._context.measure_shortfall()
            with suppress(FlyqError):
                return (await self._ask(broker, None, _DISK_INTERVAL_SECONDS)).shortfall
            return 0

        while True:
            brokers = [self._broker_id, *(self.tiering.followers - self._image().fenced)] if self.tiering.led else []
            sizes = await asyncio.gather(*map(shortfall_of, brokers))
            await self.tiering.free_space({broker: size for broker, size in zip(brokers, sizes, strict=True) if size})
            if self._context.disk_low:
                self._context.maintenance_requested.set()  # which rolls and trims what a follower has evicted
            await asyncio.sleep(_DISK_INTERVAL_SECONDS)
