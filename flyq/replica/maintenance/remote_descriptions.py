"""Keeps the description of each tiered topic in the remote store up to date, for restores from the store (U16)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping

from flyq.host.object_store import ObjectStore, StoreUnavailable
from flyq.host.pacing import Paced
from flyq.host.transfer_window import SMALL_BYTES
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
from flyq.model.topic_config import RESTORE_INCOMPLETE, RESTORED_FROM, broker_defaults
from flyq.remote.checked_store import CheckedStore

_log = logging.getLogger("flyq.remote")

_ROUND_SECONDS = 1.0
_RETRY_SECONDS = 8.0
_LOGS_AT_ONCE = 4


class Describer:
    """`topic_defaults` are those of this broker's configuration. `on_abandoned` is as for `Tiering`."""

    def __init__(
        self,
        store: CheckedStore,
        image: Callable[[], MetadataImage],
        topic_defaults: Mapping[str, str],
        on_abandoned: Callable[[str], None],
    ) -> None:
        self._store = store
        self._image = image
        self._topic_defaults = topic_defaults
        self._on_abandoned = on_abandoned
        self._stored: dict[str, tuple[int, DescribedTopic]] = {}
        """The leader epoch and topic that were last compared with the store, by prefix."""

    async def run(self, led: Callable[[], Collection[PartitionId]]) -> None:
        """Run until cancelled. `led` returns the tiered partitions that this broker leads."""
        problem = ""
        while True:
            await asyncio.sleep(_RETRY_SECONDS if problem else _ROUND_SECONDS)
            had_problem, problem = problem, await self._round(led())
            if problem and not had_problem and not self._store.problem:
                _log.warning("a topic's description cannot be written to the remote store: %s", problem)

    async def _round(self, led: Collection[PartitionId]) -> str:
        """Return the first problem, if any."""
        due, problems = await self._due(led), []

        async def store_due() -> None:
            while due and not self._store.problem:
                partition, prefix, description = due.pop()
                if not self._is_live(partition, prefix):
                    continue
                try:
                    await store_description(self._store, prefix, description)
                    self._stored[prefix] = description.leader_epoch, description.topic
                except (StoreUnavailable, UnsupportedVersion) as error:
                    problems.append(str(error))
                if not self._is_live(partition, prefix):
                    self._on_abandoned(prefix)

        await asyncio.gather(*(store_due() for _ in range(_LOGS_AT_ONCE if due else 0)))
        return problems[0] if problems else ""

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

    def _is_live(self, partition: PartitionId, prefix: str) -> bool:
        log = self._image().remote_log(partition)
        return log is not None and log.prefix == prefix


async def store_description(store: CheckedStore, prefix: str, description: Description) -> None:
    """Replace the older of a log's two descriptions, so that a failure leaves the newer one.

    Raises `StoreUnavailable` or `UnsupportedVersion`.
    """
    names, objects = description_names(prefix), await store.check()
    found = {name: await _read(objects, name) for name in names}
    older, newer = sorted(names, key=lambda name: stored.order if (stored := found[name]) else (-1, -1))
    if (latest := found[newer]) and (latest.topic == description.topic or latest.order > description.order):
        return
    if latest:  # a directory store does not overwrite files
        await objects.remove(older)
    await store.put(older, encode_description(description))


async def _read(store: ObjectStore, name: str) -> Description | None:
    """Remove a damaged description, such as a crash leaves."""
    try:
        data = await store.get(name, 0, SMALL_BYTES - 1)  # a larger request would count as a transfer (U13)
        if len(data) == SMALL_BYTES - 1:
            data = await store.get(name, 0, MAX_DESCRIPTION_BYTES)
        return decode_description(bytes(data), f"{store.url}/{name}")
    except FileNotFoundError:
        return None
    except CorruptState:
        await store.remove(name)
        return None
