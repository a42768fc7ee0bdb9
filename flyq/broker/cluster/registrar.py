"""Register this broker (B1), and then raise the cluster's feature level (M9).

The Register command carries the incarnation, a number that distinguishes this run of the broker from earlier ones.
`Registration` and `next_level` decide what to do next, and this module does the I/O.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from flyq.host.clock import Clock
from flyq.metadata.commands.commands import BrokerEndpoint, Command, SetFeatureLevel, encode_command
from flyq.metadata.controller.levels import next_level
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from flyq.model.errors import FlyqError, MetadataConflict, OutcomeUnknown, StorageFull
from flyq.model.feature_levels import BASE_LEVEL, HIGHEST_LEVEL
from flyq.model.releases import UPGRADE_PROCEDURE
from flyq.raft.interfaces import Applied
from flyq.replica.liveness.registration import Registration, Stage
from flyq.storage.datadir.incarnation import IncarnationTracker
from flyq.storage.manager import LogManager, OpenReport

_log = logging.getLogger("flyq.broker")

WAIT_SECONDS = 0.2
"""The pause before the metadata is checked again, or a write to a full disk is retried."""


class BrokerRegistrar:
    """Runs once, at startup. `reason` says what `join` or `raise_level` is waiting for.

    `propose` replicates a command, `make_room` releases the disk reserve (S7), and `on_incarnation_increased` is
    called when the incarnation had to be increased. With `retry_errors`, transient errors are retried, not raised.
    """

    def __init__(
        self,
        logs: LogManager,
        broker_id: int,
        image: Callable[[], MetadataImage],
        clock: Clock,
        propose: Callable[[bytes], Awaitable[Applied]],
        *,
        make_room: Callable[[], bool] = lambda: False,
        on_incarnation_increased: Callable[[IncarnationTracker], None] = lambda incarnation_tracker: None,
        retry_errors: bool = True,
    ) -> None:
        self.reason = "registration has not started"
        self._logs = logs
        self._broker_id = broker_id
        self._image = image
        self._clock = clock
        self._propose = propose
        self._make_room = make_room
        self._on_incarnation_increased = on_incarnation_increased
        self._retry_errors = retry_errors

    async def join(self, endpoints: Mapping[str, BrokerEndpoint], rack: str | None, report: OpenReport) -> None:
        """Wait until this incarnation's registration is applied locally, and record that on disk.

        Raises the error of a rejected registration, and disk errors. Without `retry_errors`, it also raises transient
        consensus errors.
        """
        incarnation_tracker = self._logs.incarnation_tracker
        # `lossy` replicas may have lost acknowledged records (B3). `tried` lists the incarnations that this data
        # directory may have registered before.
        registration = Registration(
            self._broker_id,
            endpoints,
            lossy=incarnation_tracker.lossy.partitions,
            damaged={*report.damaged, *report.missing, *incarnation_tracker.damaged.partitions},
            rack=rack,
            level=HIGHEST_LEVEL,
        )
        registration.set_incarnation(
            incarnation_tracker.incarnation, incarnation_tracker.nonce, incarnation_tracker.tried
        )
        self.reason = "waiting for the controller's confirmation"
        while (stage := registration.stage(self._image(), self._clock.monotonic())) is not Stage.DONE:
            if stage is Stage.INCREASE_INCARNATION:
                _log.warning(
                    "the cluster has a later incarnation of broker %d, number %d: this data directory is outdated or "
                    "new; missing data will be fetched from other brokers",
                    self._broker_id, registration.registered_incarnation,
                )  # fmt: skip
                await self._write(partial(self._logs.raise_incarnation, registration.registered_incarnation))
                registration.set_incarnation(
                    incarnation_tracker.incarnation, incarnation_tracker.nonce, incarnation_tracker.tried
                )
                self._on_incarnation_increased(incarnation_tracker)
            elif stage is Stage.PROPOSE:
                rejection = await self._try_propose(registration.command())
                if rejection is not None and not isinstance(rejection, MetadataConflict):
                    raise rejection
            else:
                await asyncio.sleep(WAIT_SECONDS)
        self.reason = "saving the registration to disk"
        await self._write(self._logs.mark_registered)

    async def raise_level(self) -> None:
        """Activate the highest level that all brokers support, and wait until the cluster has at least `BASE_LEVEL`.

        Call this after `join`. Without `retry_errors`, it raises disk errors and transient consensus errors.
        """
        self.reason = "waiting for the controller's confirmation"
        while True:
            if (level := next_level(self._image())) is not None:
                _log.info("activating feature level %d", level)
                # A rejection means that an older broker has just registered, which the next image shows.
                await self._try_propose(SetFeatureLevel(level))
            image = self._image()
            if image.feature_level >= BASE_LEVEL and next_level(image) is None:
                return
            if outdated := image.brokers_below(BASE_LEVEL):
                self._log_wait_reason(_describe_outdated(outdated))
            await asyncio.sleep(WAIT_SECONDS)

    async def _write(self, write: Callable[[], None]) -> None:
        """Run `write`, which stores incarnation state, in a thread. On a full disk, release the reserve and retry.

        If no reserve is left, raise `StorageFull`, unless `retry_errors` is set (in a cluster): then wait for space.
        """
        while True:
            try:
                await asyncio.to_thread(write)
            except StorageFull as error:
                if not await asyncio.to_thread(self._make_room):
                    if not self._retry_errors:
                        raise
                    self._log_wait_reason(error.message)
                    await asyncio.sleep(WAIT_SECONDS)
            else:
                return

    async def _try_propose(self, command: Command) -> FlyqError | None:
        """Propose a command once. Return the state machine's rejection, if there is one."""
        try:
            outcome = (await self._propose(encode_command(command))).result
        except StorageFull as error:
            if not await asyncio.to_thread(self._make_room) and not self._retry_errors:
                raise
            self._log_wait_reason(error.message)
            return None
        except FlyqError as error:
            if not (error.retriable or isinstance(error, OutcomeUnknown)) or not self._retry_errors:
                raise
            self._log_wait_reason(error.message)
            return None
        return outcome.reply.error() if isinstance(outcome, Outcome) else None

    def _log_wait_reason(self, reason: str) -> None:
        if reason != self.reason:
            self.reason = reason
            _log.warning("waiting to start: %s", reason)


def _describe_outdated(brokers: list[int]) -> str:
    ids = ", ".join(map(str, brokers))
    subject = f"broker {ids}" if len(brokers) == 1 else f"brokers {ids}"
    return f"{subject} last ran a release without feature level {BASE_LEVEL}; {UPGRADE_PROCEDURE}"
