"""The controller's handler for the record of what `flyq admin apply` manages (M15)."""

from __future__ import annotations

from flyq.metadata.commands.commands import AlterManaged
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import ManagedChanged
from flyq.model.errors import InvalidRequest
from flyq.model.feature_levels import MANAGED_LEVEL
from flyq.model.limits import MAX_MANAGED_KEYS
from flyq.model.messages.managed import split_keys


def alter_managed(image: MetadataImage, index: int, command: AlterManaged) -> Decision:
    """Remove keys, then add keys. Repeating the command changes nothing."""
    if image.feature_level < MANAGED_LEVEL:
        raise InvalidRequest(f"managed entries need feature level {MANAGED_LEVEL}; upgrade all brokers first")
    added = set(split_keys(command.add))
    named = added.union(split_keys(command.remove))
    keys = sorted([*(key for key in split_keys(image.managed) if key not in named), *added])
    if len(keys) > MAX_MANAGED_KEYS:
        raise InvalidRequest(f"apply can manage at most {MAX_MANAGED_KEYS} entries and retention settings")
    managed = b"".join(keys)
    return () if managed == image.managed else (ManagedChanged(managed),), Reply({})
