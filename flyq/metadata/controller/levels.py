"""Builds the command that raises the feature level, and tries other commands as if it had been applied (M9)."""

from __future__ import annotations

from typing import Any, NamedTuple

from flyq.metadata.commands.commands import Command, SetFeatureLevel, encode_command
from flyq.metadata.controller.controller import handle
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.replay import replay_all
from flyq.model.feature_levels import BASE_LEVEL, HIGHEST_LEVEL


class DryRun(NamedTuple):
    """The result that a command would return, and whether it would change the metadata."""

    result: dict[str, Any]
    changes: bool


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


def try_command(image: MetadataImage, command: Command, level: int = 1) -> DryRun:
    """Evaluate a command as if the cluster had reached `level`. Raises the `FlyqError` that would refuse it."""
    image = at_level(image, level)
    encode_command(command)
    records, reply = handle(image, image.index + 1, command)
    return DryRun(reply.unwrap(), bool(records))
