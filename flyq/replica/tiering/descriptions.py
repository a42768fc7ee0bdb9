"""Keeps the description of each tiered topic in the remote store up to date, for restores from the store (U16)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

from flyq.host.concurrency.pacing import Paced
from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.model.errors import CorruptState, UnsupportedVersion
from flyq.model.ids import PartitionId
from flyq.model.remote_description import (
    MAX_DESCRIPTION_BYTES,
    DescribedTopic,
    Description,
    decode_description,
    description_names,
    encode_description,
)
from flyq.model.remote_log import RemoteLog
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE, RESTORED_FROM, broker_defaults
from flyq.remote.checked_store import CheckedStore

_log = logging.getLogger("flyq.remote")

_POLL_SECONDS = 1.0
_RETRY_SECONDS = 8.0
_LOGS_AT_ONCE = 8
"""They share a check of the marker, which would otherwise delay the checks of uploads."""


class Describer:
    """`topic_defaults` are those of this broker's configuration. `on_abandoned` is as for `Tiering`."""

    def __init__(
        self,
        store: CheckedStore,
        image: Callable[[], MetadataImage],
        topic_defaults: Mapping[str, str],
        on_abandoned: Callable[[str, int | None], None],
    ) -> None:
        self._store = store
        self._image = image
        self._topic_defaults = topic_defaults
        self._on_abandoned = on_abandoned
        self._stored: dict[str, tuple[int, DescribedTopic]] = {}
        """The leader epoch and topic that were last compared with the store, by prefix."""
        self._begun: set[str] = set()
        """The prefixes whose descriptions this broker may have written."""

    async def run(self, led: Callable[[], Collection[PartitionId]]) -> None:
        """Run until cancelled. `led` returns the tiered partitions that this broker leads."""
        problem = ""
        while True:
            await asyncio.sleep(_RETRY_SECONDS if problem else _POLL_SECONDS)
            had_problem, problem = problem, await self._poll(led())
            if problem and not had_problem and not self._store.problem:
                _log.warning("a topic's description cannot be written to the remote store: %s", problem)

    async def _poll(self, led: Collection[PartitionId]) -> str:
        """Return the first problem, if any."""
        due, problems = await self._due(led), list[str]()
        with suppress(StoreUnavailable):  # which the check has reported
            if due and not self._store.problem:
                await self._store.check(0)  # U1
            while due and not self._store.problem:
                batch, due = due[:_LOGS_AT_ONCE], due[_LOGS_AT_ONCE:]
                failures = await asyncio.gather(*(self._write(*it) for it in batch))
                problems += filter(None, failures)
                await self._store.check(0)
                for (_, prefix, description), failure in zip(batch, failures, strict=True):
                    if not failure:
                        self._stored[prefix] = description.leader_epoch, description.topic
        return problems[0] if problems else ""

    async def _write(self, partition: PartitionId, prefix: str, description: Description) -> str:
        """Return the problem, if any."""
        if (log := self._live_log(partition, prefix)) is None:
            return ""
        is_first = log.opened_in_epoch == description.leader_epoch and prefix not in self._begun
        self._begun.add(prefix)
        try:
            await _store_description(await self._store.check(), prefix, description, is_first=is_first)
        except (StoreUnavailable, UnsupportedVersion) as error:
            return str(error)
        finally:
            if self._live_log(partition, prefix) is None:
                self._on_abandoned(prefix, None)
        return ""

    async def _due(self, led: Collection[PartitionId]) -> list[tuple[PartitionId, str, Description]]:
        image, due, stored = self._image(), [], {}
        topics: dict[int, DescribedTopic] = {}
        async for partition in Paced(led):
            if (log := image.remote_log(partition)) is None or (state := image.partition(partition)) is None:
                continue
            if partition.topic_id not in topics:
                topics[partition.topic_id] = self._describe(image, image.topics_by_id[partition.topic_id])
            current = state.leader_epoch, topics[partition.topic_id]
            if self._stored.get(log.prefix) == current:
                stored[log.prefix] = current
            else:
                due.append((partition, log.prefix, Description(state.leader_epoch, image.index, current[1])))
        self._stored = stored
        self._begun &= {*stored, *(prefix for _, prefix, _ in due)}
        return due

    def _describe(self, image: MetadataImage, topic: TopicState) -> DescribedTopic:
        return DescribedTopic(
            topic.name,
            topic.created_ms,
            len(topic.partitions),
            topic.replication_factor,
            len(image.assignable_brokers),
            {key: value for key, value in topic.configs.items() if key not in (RESTORED_FROM, RESTORE_INCOMPLETE)},
            {**broker_defaults(self._topic_defaults), **image.configs},
            RESTORE_INCOMPLETE in topic.configs,
        )

    def _live_log(self, partition: PartitionId, prefix: str) -> RemoteLog | None:
        log = self._image().remote_log(partition)
        return log if log is not None and log.prefix == prefix else None


async def _store_description(store: ObjectStore, prefix: str, description: Description, *, is_first: bool) -> None:
    """Replace the older of a log's two descriptions, so that a failure leaves the newer one.

    Raises `StoreUnavailable` or `UnsupportedVersion`.
    """
    names = description_names(prefix)
    found = {name: None if is_first else await _read(store, name) for name in names}
    older, newer = sorted(names, key=lambda name: stored.order if (stored := found[name]) else (-1, -1))
    if (latest := found[newer]) and (latest.topic == description.topic or latest.order > description.order):
        return
    if latest:  # a directory store does not overwrite files
        await store.remove(older)
    await store.put(older, encode_description(description))


async def _read(store: ObjectStore, name: str) -> Description | None:
    """Remove a damaged description, such as a crash leaves."""
    try:
        size = min(await store.size(name), MAX_DESCRIPTION_BYTES)
        data = await store.get(name, 0, size) if size else b""
        return decode_description(bytes(data), f"{store.url}/{name}")
    except FileNotFoundError:
        return None
    except CorruptState:
        await store.remove(name)
        return None
