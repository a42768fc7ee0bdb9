"""Takes a restored topic past the leader epochs of its source before it opens (M20)."""

from __future__ import annotations

import asyncio
import logging
from typing import NamedTuple

from msgspec.structs import replace

from flyq.broker.cluster.producer_owners import ids_have_owners, serves_kafka
from flyq.broker.services.context import ClusterContext
from flyq.broker.services.proposer import Proposer
from flyq.metadata.commands.commands import MAX_SKIPPED_EPOCH, AbandonBrokers, Command, SkipEpochs
from flyq.metadata.controller.topics import require_topic
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.model.feature_levels import SKIP_EPOCHS_LEVEL, VOTERS_LEVEL
from flyq.model.messages.backup import Opening, RestoreRisks
from flyq.model.restored_epochs import lowest_safe_epoch, opening_epoch, reuse_warning
from flyq.model.topic_config import FROZEN, RESTORE_INCOMPLETE, RESTORED_FROM

_log = logging.getLogger("flyq.broker")


class Skip(NamedTuple):
    """A command that raises leader epochs, and the feature level that it needs."""

    command: Command
    level: int


class EpochSkips:
    """Proposes one skip at a time, because a skip for one topic may cover the others."""

    def __init__(self, context: ClusterContext) -> None:
        self._context = context
        self._proposer = Proposer(context)
        self._lock = asyncio.Lock()

    async def before_opening(self, topic_id: int, opening: Opening, deadline: float) -> bool:
        """Skip epochs if possible, and return whether Kafka consumers remain at risk. Raises `FlyqError`."""
        context = self._context
        if opening.renamed:
            return False
        async with self._lock:
            image = context.image()
            topic, now_ms = require_topic(image, topic_id), context.wall_ms()
            skip = choose_skip(image, topic, opening, now_ms)
            if skip is None and context.created_since_0_9 and serves_kafka(image):
                skip = choose_skip(image, topic, replace(opening, raise_feature_level=True), now_ms)
            if skip:
                await self._proposer.change(skip.command, deadline, level=skip.level)
        topic = require_topic(context.image(), topic_id)
        if _has_new_epochs(topic, opening) or not serves_kafka(image):
            return False
        _log.warning("%s", reuse_warning([topic.name]))  # commands before 0.9 ignore the result
        return True


def choose_skip(image: MetadataImage, topic: TopicState, opening: Opening, now_ms: int) -> Skip | None:
    """Return how to raise the topic's epochs, or None if that is needless or would end a rollback without consent."""
    if RESTORE_INCOMPLETE not in topic.configs or _has_new_epochs(topic, opening):
        return None
    epoch = min(opening_epoch(opening.source_epoch, opening.source_ms, now_ms), MAX_SKIPPED_EPOCH)
    is_upgraded = image.supports(SKIP_EPOCHS_LEVEL)
    if image.feature_level >= SKIP_EPOCHS_LEVEL or (is_upgraded and opening.raise_feature_level):
        return Skip(SkipEpochs(topic.topic_id, epoch), SKIP_EPOCHS_LEVEL)
    if _may_skip_all(image) and _serves_only_the_restore(image):
        # Without lost brokers, this command only skips epochs, but those of every partition and coordinator.
        lowest = min(_lowest_epoch(other) for other in image.topics_by_id.values())
        return Skip(AbandonBrokers([], max(1, epoch - lowest)), VOTERS_LEVEL)
    return None


def restore_risks(image: MetadataImage, *, created_since_0_9: bool) -> RestoreRisks:
    """Return what a preview must warn of."""
    is_recent = created_since_0_9 or _is_new(image)
    if not serves_kafka(image):
        return RestoreRisks(earlier_release=not is_recent)
    skips_one = image.feature_level >= SKIP_EPOCHS_LEVEL or (created_since_0_9 and image.supports(SKIP_EPOCHS_LEVEL))
    skips_all = _may_skip_all(image) and not len(image.transactions.active)
    return RestoreRisks(
        epochs_if_used=not skips_one,
        epochs_if_empty=not (skips_one or skips_all),
        producer_ids=image.producers.next_id > 0 and not (is_recent or ids_have_owners(image)),
        offsets=True,
        earlier_release=not is_recent,
    )


def _is_new(image: MetadataImage) -> bool:
    """Whether the cluster has only run this version, and so has no release to roll back to."""
    return image.supports(SKIP_EPOCHS_LEVEL) and all(broker.incarnation == 1 for broker in image.brokers.values())


def _may_skip_all(image: MetadataImage) -> bool:
    return image.feature_level >= VOTERS_LEVEL or _is_new(image)


def _has_new_epochs(topic: TopicState, opening: Opening) -> bool:
    return _lowest_epoch(topic) >= lowest_safe_epoch(opening.source_epoch)


def _lowest_epoch(topic: TopicState) -> int:
    return min(partition.leader_epoch for partition in topic.partitions)


def _serves_only_the_restore(image: MetadataImage) -> bool:
    """Whether no topic precedes the restore, and no transaction is open, which a recovery epoch would abort (T11).

    Later topics do not count, because waiting Kafka clients create them automatically.
    """
    topics = image.topics_by_id
    return (
        RESTORE_INCOMPLETE in topics[min(topics)].configs
        and all(topic.configs.get(RESTORED_FROM) != FROZEN for topic in topics.values())
        and not len(image.transactions.active)
    )
