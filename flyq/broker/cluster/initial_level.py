"""Start a new cluster at the highest feature level that all its founders offer (M23).

A broker offers a level above 1 only from a data directory that was new together with the cluster, and that no older
release has run. It withdraws the offer once the level is decided, so a cluster that exists is never taken for new.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping

import msgspec

from flyq.broker.cluster.control_plane import ControlPlane
from flyq.broker.cluster.peer_dispatcher import CallResponse
from flyq.host.concurrency.tasks import start_loop
from flyq.metadata.commands.commands import encode_command
from flyq.metadata.controller.levels import level_command
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from flyq.model import cbor
from flyq.model.errors import FlyqError, UnsupportedVersion
from flyq.model.request import Reply, ServiceHandler, ServiceRequest, ServiceResult
from flyq.replica.peers.calls import Method
from flyq.storage.manager import LogManager

_log = logging.getLogger("flyq.broker")

_CALL_SECONDS = 2.0
_RETRY_SECONDS = 0.2
_WAIT_SECONDS = 5.0
"""The longest time for which the start of a broker, or a request, waits for the decision."""


def agreed_level(image: MetadataImage, offers: Mapping[int, int | None]) -> int:
    """Return the initial level, given each founder's offer, or None for a release that makes no offers.

    Such a founder counts with the level that it supports only in its first run, since an earlier run may have been of
    an even older release. A broker that was added meanwhile counts with the level that it supports.
    """
    levels = [broker.level for broker in image.brokers.values()]
    levels += (offer for offer in offers.values() if offer is not None)
    is_unknown = any(offer is None and image.brokers[founder].incarnation != 1 for founder, offer in offers.items())
    return 1 if is_unknown else min(levels)


class InitialLevel:
    """Answers other brokers with this one's offer, and raises the level once all `founders` have registered.

    Every founder does so, which makes a crash or a change of the controller harmless.
    """

    def __init__(
        self, control_plane: ControlPlane, logs: LogManager, broker_id: int, founders: Collection[int]
    ) -> None:
        self._control_plane, self._logs, self._broker_id = control_plane, logs, broker_id
        self._founders = frozenset(founders)
        self._offer = logs.incarnation_tracker.offered_level
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._wait_until: float | None = None

    @property
    def _image(self) -> MetadataImage:
        return self._control_plane.machine.image

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> CallResponse:
        """Handle OFFER_LEVEL."""
        return cbor.encode(self._offer), ()

    async def start(self) -> None:
        """Call this after registering. If all founders have registered, it waits for the decision."""
        self._offer = self._logs.incarnation_tracker.offered_level  # the registration may have withdrawn it
        if self._offer > 1:
            self._control_plane.add_listener(lambda *_: self._changed.set())
            self._task = start_loop("flyq-initial-level", self._run)
            await self._wait()

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def after_decision(self, handler: ServiceHandler) -> ServiceHandler:
        """Return a handler that does not run between the last founder's registration and the decision."""
        if self._task is None or self._task.done():
            return handler

        async def later(request: ServiceRequest) -> Reply | None:
            await self._wait()
            result = handler(request)
            return result if result is None or isinstance(result, Reply) else await result

        def handle(request: ServiceRequest) -> ServiceResult:
            return later(request) if self._seconds_to_wait() else handler(request)

        return handle

    def _seconds_to_wait(self) -> float:
        if self._task is None or self._task.done() or not self._has_all_founders() or self._image.fenced:
            return 0
        now = asyncio.get_running_loop().time()
        if self._wait_until is None:
            self._wait_until = now + _WAIT_SECONDS
        return max(0, self._wait_until - now)

    async def _wait(self) -> None:
        if self._task is not None and (seconds := self._seconds_to_wait()):
            await asyncio.wait([self._task], timeout=seconds)

    def _has_all_founders(self) -> bool:
        return self._founders <= self._image.brokers.keys()

    async def _run(self) -> None:
        # A founder that was removed will never say what it supports.
        while self._image.feature_level < self._offer and self._founders.isdisjoint(self._image.roster.removed):
            if not self._has_all_founders():
                self._changed.clear()
                await self._changed.wait()
                continue
            try:
                await self._decide()
                break
            except (FlyqError, msgspec.ValidationError) as error:
                _log.debug("the initial feature level is not decided yet: %s", error)
                await asyncio.sleep(_RETRY_SECONDS)
        self._offer = 1
        await asyncio.to_thread(self._logs.withdraw_offered_level)

    async def _decide(self) -> None:
        """Raise the level to the lowest offer. Raises `FlyqError` if that must be tried again."""
        offers = {founder: await self._ask(founder) for founder in sorted(self._founders)}
        if not self._has_all_founders():  # one was removed meanwhile
            return
        consensus, level = self._control_plane.consensus, agreed_level(self._image, offers)
        if command := level_command(self._image, level):
            outcome = (await consensus.propose(encode_command(command))).result
            if isinstance(outcome, Outcome):
                outcome.reply.unwrap()
        else:
            await consensus.barrier()  # another founder may have withdrawn its offer because it has raised the level
        _log.info("the founding brokers have registered; the feature level is %d", self._image.feature_level)

    async def _ask(self, broker_id: int) -> int | None:
        calls = self._control_plane.calls
        if calls is None or broker_id == self._broker_id:
            return self._offer
        try:
            body, _ = await calls.call(broker_id, Method.OFFER_LEVEL, cbor.encode([]), timeout=_CALL_SECONDS)
        except UnsupportedVersion:  # a release up to 0.9.0
            return None
        return msgspec.convert(cbor.decode(body), int)
