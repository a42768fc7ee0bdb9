"""Calls that change something, noted with who made them and what came of them. They pass through unchanged."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from flyq.broker.monitoring.recent_events import ADMIN, RecentEvents
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, error_from_code
from flyq.model.messages.cluster import RecoverPartitionRequest
from flyq.model.messages.core import TopicAlteration
from flyq.model.messages.security import AlterAclsRequest, AlterQuotaRequest
from flyq.model.names import group_text
from flyq.model.security import ANONYMOUS, Acl
from flyq.protocol import apis
from flyq.protocol.apis import Api
from flyq.protocol.request import Handler, Peer, Reply, Request

NOTED: tuple[Api, ...] = (
    apis.CREATE_TOPICS, apis.DELETE_TOPICS, apis.ALTER_TOPICS, apis.DELETE_RECORDS, apis.ELECT_LEADERS,
    apis.RECOVER_PARTITION, apis.ALTER_CONFIGS, apis.TRANSFER_RAFT, apis.DELETE_GROUPS, apis.REMOVE_MEMBERS,
    apis.RESET_OFFSETS, apis.ALTER_GROUP, apis.RUN_COMPACTION, apis.REBUILD_INDEXES,
    apis.ALTER_USERS, apis.ALTER_TOKENS, apis.ALTER_ACLS, apis.ALTER_QUOTA,
)  # fmt: skip
_NAMED = 5


def noted(
    api: Api,
    handler: Handler,
    events: RecentEvents,
    image: Callable[[], MetadataImage],
    audit: Callable[[Peer, str, str], None] | None = None,
) -> Handler:
    """`handler`, with its calls noted once they are answered; what only validates is not. `audit` gets who, what, and
    why not (empty = it was done)."""
    if api not in NOTED:
        return handler

    def note(request: Request, subjects: Sequence[str], outcome: str) -> None:
        peer = request.peer
        what = api.name.replace("_", " ")
        if audit is not None:
            audit(peer, f"{what} {', '.join(subjects)}".rstrip(), outcome)
        # a name that was shown counts; what a client calls itself is for clusters without logins
        name = peer.principal if peer.principal != ANONYMOUS else peer.client_id or peer.principal
        who = f"{name} at {peer.remote}" if peer.remote else name
        events.add(ADMIN, f"{what} {_some(subjects)}".rstrip() + (f": {outcome}" if outcome else ""), who=who)

    async def later(request: Request, subjects: Sequence[str], result: Awaitable[Reply | None]) -> Reply | None:
        try:
            reply = await result
        except FlyqError as error:
            note(request, subjects, error.message)
            raise
        note(request, subjects, _outcome(reply))
        return reply

    def handle(request: Request) -> Reply | Awaitable[Reply | None] | None:
        message: Any = request.message
        if getattr(message, "validate_only", False) or getattr(message, "dry_run", False):
            return handler(request)
        subjects = [*_subjects(message, image())]
        try:
            result = handler(request)
        except FlyqError as error:
            note(request, subjects, error.message)
            raise
        if result is not None and not isinstance(result, Reply):
            return later(request, subjects, result)
        note(request, subjects, _outcome(result))
        return result

    return handle


def _subjects(message: Any, image: MetadataImage) -> Iterable[str]:
    """What a request is about: topics, partitions, groups, keys, by name, and what they are to be."""
    if hasattr(message, "topics"):
        return map(_topic, message.topics)
    if hasattr(message, "users"):
        return [f"{change.change} {change.name}" for change in message.users]
    if hasattr(message, "tokens"):
        return [f"{change.change} {change.token_id} of {change.user}" for change in message.tokens]
    if isinstance(message, AlterAclsRequest):
        return _rules(message)
    if isinstance(message, AlterQuotaRequest):
        return [message.subject, *_settings(message.set_limits, message.remove_limits)]
    if hasattr(message, "groups"):
        return map(group_text, message.groups)
    if hasattr(message, "group"):
        return [group_text(message.group)]
    if hasattr(message, "set_configs"):
        return _settings(message.set_configs, message.remove_configs)
    if isinstance(message, RecoverPartitionRequest):
        return [f"{_partition(message, image)} from broker {message.broker_id}: {message.reason or 'no reason given'}"]
    refs = message.partitions if hasattr(message, "partitions") else [message] if hasattr(message, "topic_id") else []
    return [_partition(ref, image) for ref in refs]


def _topic(topic: Any) -> str:
    if not isinstance(topic, TopicAlteration):
        return topic if isinstance(topic, str) else str(topic.name)
    changes = _settings(topic.set_configs, topic.remove_configs)
    changes += [f"{topic.partitions} partitions"] if topic.partitions else []
    return f"{topic.name} ({', '.join(changes)})"


def _settings(changed: Mapping[str, object], removed: Sequence[str]) -> list[str]:
    return [f"{key}={value}" for key, value in changed.items()] + [f"{key} removed" for key in removed]


def _rules(message: AlterAclsRequest) -> list[str]:
    changes = [] if message.enabled is None else ["enforced" if message.enabled else "not enforced"]
    for sign, acls in (("+", message.add), ("-", message.remove)):
        changes += [f"{sign} {Acl(*msgspec.structs.astuple(acl))}" for acl in acls]
    return changes


def _partition(ref: Any, image: MetadataImage) -> str:
    topic = image.topic_by_id(ref.topic_id)
    return f"{topic.name if topic is not None else ref.topic_id}-{ref.partition}"


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:_NAMED]) + (f" and {len(names) - _NAMED} more" if len(names) > _NAMED else "")


def _outcome(reply: Reply | None) -> str:
    """Empty = done; else the first error of an item."""
    message: Any = reply.message if reply is not None else None
    results = [message, *(getattr(message, "topics", None) or getattr(message, "partitions", None) or [])]
    for more in ("groups", "users", "tokens"):
        results += getattr(message, more, None) or []
    for result in results:
        if getattr(result, "error", 0):
            return error_from_code(result.error, result.message).message
    return ""
