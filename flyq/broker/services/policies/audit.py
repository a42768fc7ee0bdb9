"""Audit policies, and the recording of denied requests and administrative changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from flyq.broker.services.policies.outside_commits import OutsideCommits
from flyq.broker.services.policies.previous_values import previous_values
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, NotAuthorized, error_from_code
from flyq.model.messages.core import TopicAlteration
from flyq.model.messages.dead_letters import SettleDeadLettersRequest, Settlement
from flyq.model.messages.offset import ResetOffsetsRequest
from flyq.model.messages.pause import PauseGroupRequest, ResumeGroupRequest
from flyq.model.messages.registry import LATEST, AlterSchemasRequest
from flyq.model.messages.security import AlterAclsRequest
from flyq.model.names import group_text
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.pauses import scope_names
from flyq.model.request import Peer, Reply, ServiceHandler, ServiceRequest, ServiceResult
from flyq.model.security import ANONYMOUS, Acl
from flyq.model.units import short_seconds
from flyq.security.audit.log import CHANGE, DENIED, Event

INTERRUPTED = "interrupted; it may have taken effect"


class AuditPolicy(NamedTuple):
    """What the audit log records about one type of request.

    `subjects(message, image)` lists the resources that a request changes, without secrets. If `subjects` is None, only
    denials are recorded.
    """

    subjects: Callable[[Any, MetadataImage], Iterable[str]] | None


DENIALS_ONLY = AuditPolicy(None)
"""The audit policy of reads and of producer and consumer traffic."""
NAME_ONLY = AuditPolicy(lambda message, image: ())
"""Records the operation's name, without any resources."""
TOPICS = AuditPolicy(lambda message, image: map(_topic, message.topics))
PARTITIONS = AuditPolicy(lambda message, image: [_partition(ref, image) for ref in message.partitions])
GROUP = AuditPolicy(lambda message, image: [group_text(message.group)])
NEW_OFFSETS = AuditPolicy(lambda message, image: _new_offsets(message))
KAFKA_COMMIT = AuditPolicy(lambda message, image: _new_offsets(message))
"""Records only the commits that `OutsideCommits` selects."""
CANCEL_JOB = AuditPolicy(
    lambda message, image: [
        group_text(message.group),
        *(f"{_partition(job, image)} at {job.offset}" for job in message.partitions),
        *([f"reason: {message.reason}"] if message.reason else []),
    ]
)
DELETED_OFFSETS = AuditPolicy(
    lambda message, image: [group_text(message.group), *(f"{it.topic}-{it.partition}" for it in message.partitions)]
)
DELETED_SHARE_OFFSETS = AuditPolicy(
    lambda message, image: [group_text(message.group), *(item.topic for item in message.partitions)]
)
EVICTED_MEMBERS = AuditPolicy(
    lambda message, image: [
        group_text(message.group),
        *(group_text(name or member) for member, name in message.members),
    ]
)
RESET = AuditPolicy(lambda message, image: _reset(message, image))
PAUSE = AuditPolicy(lambda message, image: _pause(message))
GROUPS = AuditPolicy(lambda message, image: map(group_text, message.groups))
TRANSACTION = AuditPolicy(lambda message, image: [group_text(message.transactional_id)])
CONFIGS = AuditPolicy(lambda message, image: _settings(message.set_configs, message.remove_configs))
BROKER_CONFIGS = AuditPolicy(
    lambda message, image: [
        "all brokers" if message.broker_id < 0 else f"broker {message.broker_id}",
        *_settings(message.set_configs, message.remove_configs),
    ]
)
USERS = AuditPolicy(lambda message, image: [f"{item.change} {item.name}" for item in message.users])
PASSWORD_ROTATION = AuditPolicy(
    lambda message, image: [
        f"rotate the password of {message.name}" if message.scram else f"revoke the previous password of {message.name}"
    ]
)
REVOCATIONS = AuditPolicy(lambda message, image: [f"{len(message.revocations)} deleted user(s)"])
TOKENS = AuditPolicy(
    lambda message, image: [f"{item.change} {item.token_id} of {item.user}" for item in message.tokens]
)
ACLS = AuditPolicy(lambda message, image: _acl_changes(message))
QUOTA = AuditPolicy(lambda message, image: [message.subject, *_settings(message.set_limits, message.remove_limits)])
BROKER = AuditPolicy(lambda message, image: [f"{message.action} broker {message.broker_id}"])
LOG_LEVEL = AuditPolicy(lambda message, image: [f"to {message.level[:100]}"])
VOTERS = AuditPolicy(lambda message, image: [f"voters {sorted(message.voters)}"])
REASSIGNMENTS = AuditPolicy(
    lambda message, image: [
        _partition(ref, image) + (" cancelled" if ref.replicas is None else f" to {ref.replicas}")
        for ref in message.partitions
    ]
)
RESTORE = AuditPolicy(
    lambda message, image: [
        f"{message.topic.name} from backup {message.backup_id} ({'begin' if message.complete is None else 'complete'})"
    ]
)
RECORD_BACKUP = AuditPolicy(lambda message, image: [f"backup {message.backup_id}"])
REMOTE_STORE = AuditPolicy(lambda message, image: ["the remote store"])
MANAGED = AuditPolicy(lambda message, image: ["entries managed by apply"])
FREEZE = AuditPolicy(
    lambda message, image: [topic.name if (topic := image.topic_by_id(message.topic_id)) else f"#{message.topic_id}"]
)
STANDBY = AuditPolicy(
    lambda message, image: [
        (topic.name if (topic := image.topic_by_id(message.topic_id)) else f"#{message.topic_id}")
        + (f" continued with {message.update.backup_id or message.update.marker}" if message.update else " deleted")
    ]
)
ACKNOWLEDGE_DATA_LOSS = AuditPolicy(
    lambda message, image: [f"{_partition(message, image)} at recovery epoch {message.recovery_epoch}"]
)
DEAD_LETTERS = AuditPolicy(lambda message, image: [_settlement(message)])
SUBJECT = AuditPolicy(lambda message, image: [message.subject])
SCHEMAS = AuditPolicy(lambda message, image: [_schemas_change(message)])
RECOVERY = AuditPolicy(
    lambda message, image: [
        f"{_partition(message, image)} from broker {message.broker_id}: {message.reason or 'no reason given'}"
    ]
)


class Auditor:
    """Records events in the audit log with `write`. Changes also go to the dashboard, with `publish(text, client)`.

    `topic_defaults` are the broker's own defaults, which a topic may have inherited before a change.
    """

    def __init__(
        self,
        image: Callable[[], MetadataImage],
        write: Callable[[Event], None],
        publish: Callable[[str, str], None],
        topic_defaults: Mapping[str, str],
    ) -> None:
        self._image = image
        self._write = write
        self._publish = publish
        self._topic_defaults = topic_defaults
        self._outside_commits = OutsideCommits()

    def denied(self, peer: Peer, operation: str, error: FlyqError) -> None:
        """Record the denial of a request, or of one of its items, if `error` is `NotAuthorized`."""
        if isinstance(error, NotAuthorized):
            self._write(Event(DENIED, peer.principal, peer.remote, operation, error.message))

    def audited(self, operation: str, policy: AuditPolicy, handler: ServiceHandler) -> ServiceHandler:
        """Wrap `handler` so that each call except a dry run is recorded with its outcome."""
        subjects = policy.subjects
        if subjects is None:
            return handler

        def handle(request: ServiceRequest) -> ServiceResult:
            message = request.message
            if getattr(message, "validate_only", False) or getattr(message, "dry_run", False):
                return handler(request)
            image = self._image()
            previous = previous_values(message, image, self._topic_defaults)
            record = partial(self._record_change, request.peer, operation, [*subjects(message, image)], previous)
            return _run_and_record(handler, request, record)

        def handle_commit(request: ServiceRequest[Any]) -> ServiceResult:
            message, peer = request.message, request.peer
            if message.generation >= 0:
                return handler(request)
            image = self._image()
            if (notes := self._outside_commits.notes(peer.remote, message, image)) is None:
                return handler(request)
            group, *offsets = subjects(message, image)
            # It may be a consumer's, so it stays off the dashboard's short list of events.
            record = partial(self._write_change, peer, operation, [group, *notes, *offsets], "")
            return _run_and_record(handler, request, record)

        return handle_commit if policy is KAFKA_COMMIT else handle

    def _write_change(self, peer: Peer, operation: str, subjects: Sequence[str], previous: str, outcome: str) -> None:
        about = f"{operation.replace('_', ' ')} {', '.join(subjects)}".rstrip()
        self._write(Event(CHANGE, peer.principal, peer.remote, about, outcome, previous=previous))

    def _record_change(self, peer: Peer, operation: str, subjects: Sequence[str], previous: str, outcome: str) -> None:
        self._write_change(peer, operation, subjects, previous, outcome)
        action = operation.replace("_", " ")
        # The client id is chosen by the client, so it is shown only for anonymous connections.
        name = peer.principal if peer.principal != ANONYMOUS else peer.client_id or peer.principal
        client = f"{name} at {peer.remote}" if peer.remote else name
        self._publish(f"{action} {abbreviate(subjects)}".rstrip() + (f": {outcome}" if outcome else ""), client)


def _run_and_record(handler: ServiceHandler, request: ServiceRequest, record: Callable[[str], None]) -> ServiceResult:
    try:
        result = handler(request)
    except FlyqError as error:
        record(error.message)
        raise
    if result is not None and not isinstance(result, Reply):
        return _record_when_done(result, record)
    record(_outcome(result))
    return result


async def _record_when_done(result: Awaitable[Reply | None], record: Callable[[str], None]) -> Reply | None:
    try:
        reply = await result
    except FlyqError as error:
        record(error.message)
        raise
    except BaseException:  # usually a cancellation, because the client has disconnected
        record(INTERRUPTED)
        raise
    record(_outcome(reply))
    return reply


def _topic(topic: Any) -> str:
    if not isinstance(topic, TopicAlteration):
        return topic if isinstance(topic, str) else str(topic.name)
    changes = _settings(topic.set_configs, topic.remove_configs)
    changes += [f"{topic.partitions} partitions"] if topic.partitions else []
    return f"{topic.name} ({', '.join(changes)})"


def _new_offsets(message: Any) -> list[str]:
    return [group_text(message.group), *(f"{it.topic}-{it.partition} to {it.offset}" for it in message.partitions)]


def _settings(changed: Mapping[str, object], removed: Sequence[str]) -> list[str]:
    return [f"{key}={value}" for key, value in changed.items()] + [f"{key} removed" for key in removed]


def _reset(message: ResetOffsetsRequest, image: MetadataImage) -> list[str]:
    offsets = [f"{_partition(p, image)} to {'no offset' if p.offset is None else p.offset}" for p in message.partitions]
    notes = ["with fencing"] if message.fence else []
    notes += [f"reason: {message.reason}"] if message.reason else []
    return [group_text(message.group), *notes, *offsets]


def _pause(message: PauseGroupRequest | ResumeGroupRequest) -> list[str]:
    duration_ms = message.duration_ms if isinstance(message, PauseGroupRequest) else 0
    notes = [f"for {short_seconds(duration_ms / 1000)}"] if duration_ms else []
    notes += [f"reason: {message.reason}"] if message.reason else []
    return [group_text(message.group), *notes, *scope_names(message.topics)]


def _acl_changes(message: AlterAclsRequest) -> list[str]:
    changes = [] if message.enabled is None else ["enforced" if message.enabled else "not enforced"]
    for sign, acls in (("+", message.add), ("-", message.remove)):
        changes += [f"{sign} {Acl(*msgspec.structs.astuple(acl))}" for acl in acls]
    return changes


def _settlement(message: SettleDeadLettersRequest) -> str:
    """The receipts list all letters."""
    to = "" if message.to is None else f" to {message.to}"
    return f"{message.topic} ({message.action} {abbreviate(message.ids)}{to}): {message.reason or 'no reason given'}"


def _schemas_change(message: AlterSchemasRequest) -> str:
    version = (
        "" if message.version is None else f" version {'latest' if message.version == LATEST else message.version}"
    )
    value = f" to {message.setting}" if message.setting else ""
    change = f"{message.alteration}{version}{' permanently' if message.permanent else ''}{value}"
    return f"{message.subject or 'the registry'} ({change})"


def _partition(ref: Any, image: MetadataImage) -> str:
    topic = image.topic_by_id(ref.topic_id)
    return f"{topic.name if topic is not None else ref.topic_id}-{ref.partition}"


def _outcome(reply: Reply | None) -> str:
    """Return the first error message of a reply or its items, or an empty string on success."""
    message: Any = reply.message if reply is not None else None
    results = [message, *(getattr(message, "topics", None) or getattr(message, "partitions", None) or [])]
    for field in ("groups", "users", "tokens", "members"):
        results += getattr(message, field, None) or []
    for result in results:
        if getattr(result, "error", 0):
            return error_from_code(result.error, result.message).message
    return _unsettled(message) if isinstance(message, Settlement) else ""


def _unsettled(result: Settlement) -> str:
    """Describe the requested letters that the request did not settle, if any."""
    counts = {"already settled": result.already_settled, "missing": result.missing, "remaining": result.remaining}
    parts = [f"{len(ids)} {state}" for state, ids in counts.items() if ids]
    if result.refused:
        parts.append(f"{sum(len(each.ids) for each in result.refused)} refused: {result.refused[0].reason}")
    return ", ".join([f"{len(result.settled)} settled", *parts]) if parts else ""
