"""Deliver metadata changes, from commands or installed snapshots, to the broker's components in order.

The broker stops on an unsupported feature level (M9), or when another process registers with its id (B1).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeAlias

from flyq.metadata.image.delta import Delta, delta_between
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import GroupsChanged, Record, TransactionsChanged
from flyq.metadata.machine import MetadataMachine, Outcome
from flyq.model.errors import FlyqError
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.raft.interfaces import Consensus, NodeMustEnd
from flyq.storage.datadir.incarnation import IncarnationTracker
from flyq.version import __version__


class Follower(Protocol):
    """Receives each metadata change as a delta. This is not a follower in the sense of replication or Raft.

    Implemented by `flyq.replica.local_logs.LocalLogs` and `flyq.replica.manager.PartitionManager`.
    """

    def apply(self, image: MetadataImage, delta: Delta) -> None: ...


MetadataListener: TypeAlias = Callable[[MetadataImage, MetadataImage, tuple[Record, ...] | None], None]
"""A metadata listener. It gets the old image, the new image, and the records applied (None for a snapshot)."""
RecordTypes: TypeAlias = frozenset[type[Record]]

GROUP_RECORDS: RecordTypes = frozenset({GroupsChanged})
TRANSACTION_RECORDS: RecordTypes = frozenset({TransactionsChanged})
COMMIT_RECORDS = GROUP_RECORDS | TRANSACTION_RECORDS
"""The records of commits and acknowledgements, which are far more frequent than all others."""


class MetadataWatch:
    """Distributes metadata changes. It subscribes to `consensus`, so create it before `consensus` starts.

    An incarnation is a number that identifies one run of a broker. `on_incarnation` is called with a broker's id and
    incarnation: for every known broker when `started` runs, and later whenever a broker's incarnation increases.
    `on_fatal` is called with the reason why this broker must stop.
    """

    def __init__(
        self,
        consensus: Consensus,
        machine: MetadataMachine,
        broker_id: int,
        on_fatal: Callable[[FlyqError], None],
        on_incarnation: Callable[[int, int], None] = lambda broker, incarnation: None,
    ) -> None:
        self._machine = machine
        self._image = machine.image
        self._broker_id = broker_id
        self._on_fatal = on_fatal
        self._on_incarnation = on_incarnation
        self._started = False
        self._incarnation_tracker: IncarnationTracker | None = None
        self._follower: Follower | None = None
        self._listeners: list[tuple[MetadataListener, RecordTypes]] = []
        consensus.subscribe(self._on_applied, self._on_restored)

    def started(self) -> None:
        """Begin to deliver changes, once consensus has loaded its stored state. Raises `NodeMustEnd`."""
        self._started = True
        self._image = self._machine.image
        check_level(self._image)
        for broker in self._image.brokers.values():
            self._on_incarnation(broker.broker_id, broker.incarnation)

    def follow(self, follower: Follower) -> None:
        """Pass every later change to `follower`."""
        self._follower = follower

    def add_listener(self, listener: MetadataListener, ignores: RecordTypes = frozenset()) -> None:
        """Add a listener for every later change, except those that have only records of the types in `ignores`.

        Listeners are called in the order in which they were added, after the `Follower`.
        """
        self._listeners.append((listener, ignores))

    def registered(self, tracker: IncarnationTracker) -> None:
        """Record that this incarnation is registered. A later registration with the same id stops this broker."""
        self._incarnation_tracker = tracker

    def _on_applied(self, _: int, outcome: Any) -> None:
        if isinstance(outcome, Outcome) and outcome.records:
            self._deliver(outcome.before, outcome.after, outcome.records)

    def _on_restored(self, _: int) -> None:
        self._deliver(self._image, self._machine.image, None)

    def _deliver(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        self._image = after
        if after.feature_level != before.feature_level:
            check_level(after)
        if not self._started:
            return
        delta = delta_between(before, after, records)
        for broker_id in delta.brokers:
            self._check_incarnation(broker_id, before, after)
        if self._follower is not None:
            self._follower.apply(after, delta)
        types = None if records is None else frozenset(map(type, records))
        for listener, ignores in self._listeners:
            if types is None or not types <= ignores:
                listener(before, after, records)

    def _check_incarnation(self, broker_id: int, before: MetadataImage, after: MetadataImage) -> None:
        previous, current = before.brokers.get(broker_id), after.brokers.get(broker_id)
        if current is None or (previous is not None and current.incarnation <= previous.incarnation):
            return
        self._on_incarnation(broker_id, current.incarnation)
        tracker = self._incarnation_tracker
        if broker_id == self._broker_id and tracker is not None and current.incarnation > tracker.incarnation:
            self._on_fatal(
                FlyqError(
                    f"another process has registered as broker {broker_id} (incarnation {current.incarnation}, this "
                    f"one is {tracker.incarnation}): two brokers must not share an id; stopping"
                )
            )


def check_level(image: MetadataImage) -> None:
    """Raise `NodeMustEnd` if this release does not support the cluster's feature level (M9)."""
    if image.feature_level > HIGHEST_LEVEL:
        raise NodeMustEnd(
            f"the cluster is at feature level {image.feature_level}, but FlyQ {__version__} supports levels up to "
            f"{HIGHEST_LEVEL}: upgrade this broker; no later metadata was applied"
        )
