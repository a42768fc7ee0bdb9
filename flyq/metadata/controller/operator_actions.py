"""The feature level of pauses, cancelled jobs and settled dead letters (M9)."""

from __future__ import annotations

from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import InvalidRequest
from flyq.model.feature_levels import OPERATOR_ACTIONS_LEVEL
from flyq.model.releases import needs_upgrade_text


def check_operator_action(image: MetadataImage, action: str) -> None:
    """Raise `InvalidRequest` if the level is not active, naming the action and the brokers that are too old for it."""
    if image.feature_level < OPERATOR_ACTIONS_LEVEL:
        older = ", ".join(map(str, image.brokers_below(OPERATOR_ACTIONS_LEVEL)))
        raise InvalidRequest(needs_upgrade_text(action) + (f" (not upgraded: {older})" if older else ""))
