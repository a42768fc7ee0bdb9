"""Describes the settings that a request replaces, for the audit log. No I/O.

Values come from the metadata, never from the request, and credentials are not read.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError
from flyq.model.masking import mask
from flyq.model.messages.cluster import AlterConfigsRequest
from flyq.model.messages.core import AlterTopicsRequest
from flyq.model.messages.kafka_cluster import AlterBrokerConfigsRequest
from flyq.model.messages.offset import AlterGroupRequest
from flyq.model.messages.security import AlterQuotaRequest
from flyq.model.quota_subjects import canonical_subject
from flyq.model.settings.topic_config import effective_values


def previous_values(message: object, image: MetadataImage, topic_defaults: Mapping[str, str]) -> str:
    """Return the current values of the settings that `message` changes, or "" if it changes none."""
    match message:
        case AlterTopicsRequest():
            return _of_topics(message, image, effective_values({**topic_defaults, **image.configs}))
        case AlterConfigsRequest():
            return _values(message.set_configs, message.remove_configs, image.configs, effective_values(topic_defaults))
        case AlterBrokerConfigsRequest():
            stored = image.broker_configs.get(message.broker_id, {})
            return _values(message.set_configs, message.remove_configs, stored, {})
        case AlterGroupRequest():
            group = None if image.groups is None else image.groups.group(message.group)
            return _values(message.set_configs, message.remove_configs, {} if group is None else group.configs, {})
        case AlterQuotaRequest():
            try:
                quota = image.security.quotas.get(canonical_subject(message.subject))
            except FlyqError:  # the handler refuses the subject
                return ""
            return _values(message.set_limits, message.remove_limits, {} if quota is None else quota.limits, {})
    return ""


def _of_topics(message: AlterTopicsRequest, image: MetadataImage, inherited: Mapping[str, str]) -> str:
    parts = [
        f"{topic.name}: {values}"
        for change in message.topics
        if (topic := image.topic(change.name))
        and (values := _values(change.set_configs, change.remove_configs, topic.configs, inherited))
    ]
    return "; ".join(dict.fromkeys(parts))


def _values(
    changed: Collection[str], removed: Collection[str], own: Mapping[str, object], inherited: Mapping[str, str]
) -> str:
    parts = [f"{key}={mask(str(value))}" for key, value in own.items() if key in changed or key in removed]
    parts += [f"{key}={mask(inherited[key])} (inherited)" for key in changed if key in inherited and key not in own]
    return ", ".join(parts)
