"""The result type and partition helpers shared by command handlers."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TypeAlias

from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.isr_change import apply_isr_change
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState, min_insync_of
from flyq.metadata.image.records import PartitionsChanged, Record

Decision: TypeAlias = tuple[tuple[Record, ...], Reply]
"""A command's outcome: the records that change the metadata, and the reply. A rejected command has no records."""


def change_isr(
    image: MetadataImage,
    partition: PartitionState,
    new_isr: Collection[int],
    min_insync: int,
    *,
    exclude_from_elr: int | None = None,
    fenced: Collection[int] | None = None,
) -> PartitionState:
    """Set the partition's ISR, update its eligible leader replicas (ELR) and elect a leader if needed (M0).

    `exclude_from_elr` is a broker whose replica may have lost records. `fenced` defaults to the image's fenced brokers.
    Impaired and demoted brokers lead only if no other broker can (M12, M21).
    """
    fenced = image.fenced if fenced is None else fenced
    return apply_isr_change(
        partition,
        new_isr,
        min_insync=min_insync,
        fenced=fenced,
        impaired=image.impaired,
        demoted=image.demoted,
        exclude_from_elr=exclude_from_elr,
    )


def changed_partitions(topic: TopicState, partitions: Sequence[PartitionState]) -> list[Record]:
    """Return one record with the `partitions` that differ from their state in `topic`, or [] if none differs."""
    changed = tuple(new for new in partitions if new is not topic.partitions[new.partition])
    return [PartitionsChanged(topic.topic_id, changed)] if changed else []


def apply_min_insync(image: MetadataImage, topic: TopicState, configs: Mapping[str, str]) -> list[Record]:
    """Recompute the ELR of each partition whose effective min.insync.replicas changes with `configs` (M5).

    The setting is capped at the size of `partition.original`: the replicas without those that a reassignment is adding.
    """
    changed = [
        change_isr(image, partition, partition.isr, min_insync)
        for partition in topic.partitions
        if (min_insync := min_insync_of(configs, len(partition.original))) != image.min_insync(partition)
    ]
    return changed_partitions(topic, changed)
