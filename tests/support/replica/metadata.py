"""Empty metadata at the feature level at which brokers serve. No command raises the level, so indexes start at 1."""

from __future__ import annotations

from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import MetadataMachine
from flyq.model.feature_levels import HIGHEST_LEVEL


def empty_image(cluster_id: str) -> MetadataImage:
    return MetadataImage(cluster_id).with_feature_level(0, HIGHEST_LEVEL)


def empty_machine(cluster_id: str) -> MetadataMachine:
    machine = MetadataMachine(cluster_id)
    machine.image = empty_image(cluster_id)
    return machine
