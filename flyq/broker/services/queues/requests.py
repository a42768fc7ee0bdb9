"""What share fetches and acknowledgements have in common."""

from __future__ import annotations

from flyq.groups.share.inputs import Holder
from flyq.metadata.controller.group_type import wrong_type_text
from flyq.metadata.image.group_configs import numeric_config
from flyq.metadata.image.group_image import NO_CONFIGS, GroupState
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.share_configs import LOCK_MS
from flyq.model.errors import ShareSessionNotFound, WrongGroupType
from flyq.model.messages.share import KafkaShareAcknowledgeRequest, KafkaShareFetchRequest
from flyq.model.request import ServiceRequest


def holder_of(request: ServiceRequest) -> Holder:
    """Return the owner of the request's locks. Raises `ShareSessionNotFound`."""
    message = request.message
    if not isinstance(message, KafkaShareFetchRequest | KafkaShareAcknowledgeRequest):
        return request.peer
    if message.session.closed:
        raise ShareSessionNotFound
    return message.session


def share_group(image: MetadataImage, group_id: bytes) -> GroupState | None:
    """Return the share group with this id, if any. Raises `WrongGroupType` if consumers use the id."""
    group = None if image.groups is None else image.groups.group(group_id)
    if group is None or group.share:
        return group
    if len(group.members):
        raise WrongGroupType(wrong_type_text(group_id, is_share=False))
    return None


def lock_ms_of(group: GroupState | None) -> int:
    return numeric_config(NO_CONFIGS if group is None else group.configs, LOCK_MS)
