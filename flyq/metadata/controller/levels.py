"""Chooses the feature level to activate, and tries commands without applying them (M9)."""

from __future__ import annotations

from typing import Any

from flyq.metadata.commands.commands import Command, SetFeatureLevel, encode_command
from flyq.metadata.controller.controller import handle
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.replay import replay_all
from flyq.model.feature_levels import BASE_LEVEL, HIGHEST_LEVEL


def next_level(image: MetadataImage) -> int | None:
    """Return the level to activate: the highest that every registered broker supports, or None if that is active.

    No level below `BASE_LEVEL` is activated, because it would end rollbacks without letting any broker serve.
    """
    supported = min([HIGHEST_LEVEL, *(broker.level for broker in image.brokers.values())])
    return supported if supported >= BASE_LEVEL and supported > image.feature_level else None


def level_command(image: MetadataImage, level: int) -> Command | None:
    """Return the command that raises the feature level, or None if `level` is active or a broker is too old for it."""
    return SetFeatureLevel(level) if image.feature_level < level and image.supports(level) else None


def at_level(image: MetadataImage, level: int) -> MetadataImage:
    """Return the image as it would be with at least this level. Raises `InvalidRequest` if a broker is too old."""
    if image.feature_level >= level:
        return image
    records, reply = handle(image, image.index + 1, SetFeatureLevel(level))
    reply.unwrap()
    return replay_all(image, image.index + 1, records)


def try_command(image: MetadataImage, command: Command) -> dict[str, Any]:
    """Return the result that a command would have. Raises the `FlyqError` that would refuse it."""
    encode_command(command)
    _, reply = handle(image, image.index + 1, command)
    return reply.unwrap()
