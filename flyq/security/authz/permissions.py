"""Permission checks for APIs. `flyq.broker.services.operations` declares which check each API uses.

Where a response has one result per item, each item is authorized separately, so a request for two topics may succeed
for one. Other requests are refused as a whole. Listings show only what the principal may describe.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeAlias

from flyq.model.dead_letters import DEAD_LETTER_GROUP, transactional_id_of
from flyq.model.messages import core as m
from flyq.model.messages import offset as o
from flyq.model.messages import security as s
from flyq.model.messages import transaction as t
from flyq.model.messages.dead_letters import SettleDeadLettersRequest
from flyq.model.messages.kafka_admin import ConfigResource, ResourceConfigs
from flyq.model.messages.kafka_cluster import ReplicaProducers
from flyq.model.messages.kafka_group import NamedOffset
from flyq.model.messages.pause import PauseGroupRequest, ResumeGroupRequest
from flyq.model.messages.share import CancelJobRequest, PartitionJobs, ShareAcknowledgeResult
from flyq.model.security import CLUSTER, Operation, ResourceKind, resource_name

Need: TypeAlias = tuple[Operation, ResourceKind, str | int]
"""A required operation on a resource. The resource is a name or, if an integer, a topic id."""
Needs: TypeAlias = Callable[[Any], Iterable[Need]]
"""Returns the permissions that a request, or one of its items, requires."""
_LETTERS_GROUP = resource_name(DEAD_LETTER_GROUP)


class PerItem(NamedTuple):
    """Authorization of each item of a request separately.

    Attributes:
        items: The request field that lists the items.
        results: The response field with one result per item, in the same order.
        refused: Builds the result of a denied item from the item and the error fields.
        key: The only field of an item that `needs` reads, if a grant may be remembered. The items must be `partitions`.
    """

    items: str
    results: str
    needs: Needs
    refused: Callable[[Any, dict[str, Any]], m.Result]
    key: str = ""


class Listing(NamedTuple):
    """Authorization of a request that lists topics.

    If the request's `topics` field is None, the response lists all topics that the principal may describe.
    If the request names a denied topic, `refused` builds that topic's error result. If `refused` is None,
    `Permission.whole` must check the named topics.
    """

    refused: Callable[[str, dict[str, Any]], m.Result] | None = None


class Permission(NamedTuple):
    """The checks for one API. All that are set apply. Every API needs a login, or an ACL for `anonymous`.

    Attributes:
        whole: Permissions that are all required; otherwise the whole request is denied.
        each: A separate check for each item of the request.
        listing: The check for a request that lists topics.
        on_any_resource: An operation that must be allowed on at least one resource of the kind.
        operator_field: A field of a listing's response, emptied for principals without DESCRIBE on the cluster.
        configs_flag: A flag of the request, cleared for principals without DESCRIBE_CONFIGS on the cluster.
        on_transactional_id: An operation that is required on the request's `transactional_id`, unless that is None.
        instead: An alternative permission. A principal that has it does not need `on_transactional_id`.
        request_key: The only field of the request that `whole` and `on_transactional_id` read, if there is only one.
    """

    whole: Needs | None = None
    each: PerItem | None = None
    listing: Listing | None = None
    on_any_resource: tuple[Operation, ResourceKind] | None = None
    operator_field: str = ""
    on_transactional_id: Operation | None = None
    instead: Need | None = None
    request_key: str = ""
    configs_flag: str = ""

    @property
    def can_be_remembered(self) -> bool:
        """Whether a grant holds for every request with the same `request_key`, and for items with the same `key`."""
        reads_request = self.whole is not None or self.on_transactional_id is not None
        return self.each is not None and bool(self.each.key) and (bool(self.request_key) or not reads_request)


def on_cluster(operation: Operation, *, configs_flag: str = "") -> Permission:
    need = ((operation, ResourceKind.CLUSTER, CLUSTER),)
    return Permission(lambda _: need, configs_flag=configs_flag)


def on_history() -> Permission:
    """Samples and events concern the whole cluster. The handler filters the reports on groups and dead letters."""
    need = ((Operation.DESCRIBE, ResourceKind.CLUSTER, CLUSTER),)
    return Permission(lambda message: need if message.samples or message.events else ())


def on_group(operation: Operation) -> Permission:
    return Permission(lambda message: [(operation, ResourceKind.GROUP, resource_name(message.group))])


def subject_need(operation: Operation, subject: str | None) -> Need:
    """The subjects `T-key` and `T-value` belong to topic T, and everything else in the registry to the cluster."""
    topic, _, part = (subject or "").rpartition("-")
    if topic and part in ("key", "value"):
        return operation, ResourceKind.TOPIC, topic
    return Operation.ALTER if operation is Operation.WRITE else operation, ResourceKind.CLUSTER, CLUSTER


def on_subject(operation: Operation) -> Permission:
    return Permission(lambda message: [subject_need(operation, message.subject)])


def per_partition(operation: Operation, result: type[m.PartitionResult]) -> Permission:
    """Authorize each partition of a request separately."""

    def refused(item: m.PartitionRef, fields: dict[str, Any]) -> m.Result:
        return result(topic_id=item.topic_id, partition=item.partition, **fields)

    return Permission(each=PerItem("partitions", "partitions", _by_id(operation), refused, key="topic_id"))


def _by_id(operation: Operation) -> Needs:
    return lambda item: ((operation, ResourceKind.TOPIC, item.topic_id),)


def on_all_partitions(operation: Operation) -> Permission:
    """Deny the whole request if any partition is denied. For responses without per-partition results."""
    return Permission(lambda message: [(operation, ResourceKind.TOPIC, ref.topic_id) for ref in message.partitions])


def per_topic(needs: Needs, name_of: Callable[[Any], str]) -> Permission:
    def refused(item: Any, fields: dict[str, Any]) -> m.Result:
        return m.TopicResult(name=name_of(item), **fields)

    return Permission(each=PerItem("topics", "topics", needs, refused))


def per_group(operation: Operation, result: type[o.GroupResult] | type[o.GroupInfo]) -> Permission:
    def needs(group: bytes) -> Iterable[Need]:
        return ((operation, ResourceKind.GROUP, resource_name(group)),)

    return Permission(each=PerItem("groups", "groups", needs, lambda group, fields: result(group=group, **fields)))


def named_offsets(on_the_group: Operation, on_each_topic: Operation) -> Permission:
    """Require one operation on the group, and authorize each partition separately by its topic's name."""

    def needs(item: NamedOffset) -> Iterable[Need]:
        return ((on_each_topic, ResourceKind.TOPIC, item.topic),)

    def refused(item: NamedOffset, fields: dict[str, Any]) -> m.Result:
        return NamedOffset(topic=item.topic, partition=item.partition, **fields)

    return Permission(on_group(on_the_group).whole, PerItem("partitions", "partitions", needs, refused, key="topic"))


def topic_listing(result: type[m.TopicInfo] | type[m.TopicDescription]) -> Permission:
    return Permission(listing=Listing(lambda name, fields: result(name=name, **fields)))


def _partition_listing_needs(message: Any) -> Iterable[Need]:
    """Require DESCRIBE on each topic that the request names. A request for all topics names none."""
    ids = [ref.topic_id for ref in getattr(message, "partitions", None) or ()]
    return [(Operation.DESCRIBE, ResourceKind.TOPIC, topic) for topic in (*ids, *(message.topics or ()))]


PARTITION_LISTING = Permission(_partition_listing_needs, listing=Listing())


def _alter_topic_needs(topic: m.TopicAlteration) -> Iterable[Need]:
    if topic.set_configs or topic.remove_configs:
        yield Operation.ALTER_CONFIGS, ResourceKind.TOPIC, topic.name
    if topic.partitions or not (topic.set_configs or topic.remove_configs):
        yield Operation.ALTER, ResourceKind.TOPIC, topic.name


def _group_member_needs(message: Any) -> Iterable[Need]:
    """Require READ on the group and subscribed topics. Leaving the group needs no topic permission.

    A member without READ on a topic would be assigned partitions that it cannot read, so they would go unconsumed.
    """
    # A negative epoch means that the member is leaving.
    topic_names = message.topics or () if message.epoch >= 0 else ()
    topics = [(Operation.READ, ResourceKind.TOPIC, name) for name in topic_names]
    return [(Operation.READ, ResourceKind.GROUP, resource_name(message.group)), *topics]


def _reset_offsets_needs(message: o.ResetOffsetsRequest | CancelJobRequest) -> Iterable[Need]:
    topics = [(Operation.READ, ResourceKind.TOPIC, ref.topic_id) for ref in message.partitions]
    return [(Operation.ALTER, ResourceKind.GROUP, resource_name(message.group)), *topics]


def _pause_group_needs(message: PauseGroupRequest | ResumeGroupRequest) -> Iterable[Need]:
    topics = [(Operation.READ, ResourceKind.TOPIC, name) for name in message.topics]
    return [(Operation.ALTER, ResourceKind.GROUP, resource_name(message.group)), *topics]


def _alter_group_needs(message: o.AlterGroupRequest) -> Iterable[Need]:
    """Brokers write dead letters regardless of topic ACLs, so redirecting them needs Kafka's permission."""
    name = resource_name(message.group)
    yield Operation.ALTER, ResourceKind.GROUP, name
    if any(key.startswith("errors.deadletterqueue.") for key in (*message.set_configs, *message.remove_configs)):
        yield Operation.ALTER_CONFIGS, ResourceKind.GROUP, name


def _read_letters_needs(message: Any) -> Iterable[Need]:
    return (Operation.READ, ResourceKind.TOPIC, message.topic), (Operation.DESCRIBE, ResourceKind.GROUP, _LETTERS_GROUP)


def _settle_letters_needs(message: SettleDeadLettersRequest) -> Iterable[Need]:
    if message.dry_run:
        return _read_letters_needs(message)
    return (
        (Operation.READ, ResourceKind.TOPIC, message.topic),
        (Operation.READ, ResourceKind.GROUP, _LETTERS_GROUP),
        (Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, resource_name(transactional_id_of(message.topic))),
    )


def transactional(permission: Permission) -> Permission:
    """Return `permission`, extended to require WRITE on the request's transactional id."""
    return permission._replace(on_transactional_id=Operation.WRITE)


def _transaction_offsets_needs(message: t.EndTransactionRequest) -> Iterable[Need]:
    """Require READ on every group and topic, because a transaction commits all of its offsets or none."""
    for commit in message.offsets:
        yield Operation.READ, ResourceKind.GROUP, resource_name(commit.group)
        for topic_id in sorted({offset.topic_id for offset in commit.partitions}):
            yield Operation.READ, ResourceKind.TOPIC, topic_id


def _user_change_needs(change: s.UserChange) -> Iterable[Need]:
    # `change.change` is the kind of change, which has the same name as the ACL operation that it requires.
    return ((Operation(change.change), ResourceKind.USER, change.name),)


def _token_change_needs(change: s.TokenChange) -> Iterable[Need]:
    """Require ALTER on the user: a token, like a password, logs in as that user."""
    return ((Operation.ALTER, ResourceKind.USER, change.user),)


SUPERUSER = Permission(
    lambda _: ((Operation.ALTER, ResourceKind.CLUSTER, CLUSTER), (Operation.ALL, ResourceKind.ALL, "*"))
)
EXPORT_RECORDS = Permission(
    lambda message: ((Operation.READ, ResourceKind.TOPIC, message.topic_id), (Operation.ALL, ResourceKind.ALL, "*"))
)


def _describe_configs_needs(resource: ConfigResource) -> Iterable[Need]:
    name = resource_name(resource.name.encode()) if resource.kind is ResourceKind.GROUP else resource.name
    return ((Operation.DESCRIBE_CONFIGS, resource.kind, name),)


FILTERED_BY_HANDLER = Permission()
"""For listings whose handler removes the items that `RequestAuthorizer.can_describe` denies."""
WRITE_ANY_TOPIC = Permission(on_any_resource=(Operation.WRITE, ResourceKind.TOPIC))
DESCRIBE_TOPIC = Permission(_by_id(Operation.DESCRIBE))
CREATE_TOPICS = per_topic(lambda topic: ((Operation.CREATE, ResourceKind.TOPIC, topic.name),), lambda topic: topic.name)
DELETE_TOPICS = per_topic(lambda name: ((Operation.DELETE, ResourceKind.TOPIC, name),), str)
ALTER_TOPICS = per_topic(_alter_topic_needs, lambda topic: topic.name)
GROUP_MEMBER = Permission(_group_member_needs)
COMMIT_OFFSETS = per_partition(Operation.READ, o.OffsetCommitResult)._replace(
    whole=on_group(Operation.READ).whole, request_key="group"
)
COMMIT_NAMED_OFFSETS = named_offsets(Operation.READ, Operation.READ)._replace(request_key="group")
SHARE_ACKNOWLEDGE = per_partition(Operation.READ, ShareAcknowledgeResult)._replace(whole=COMMIT_OFFSETS.whole)
DESCRIBE_JOBS = per_partition(Operation.DESCRIBE, PartitionJobs)._replace(whole=on_group(Operation.DESCRIBE).whole)
CANCEL_JOB = Permission(_reset_offsets_needs)
READ_DEAD_LETTERS = Permission(_read_letters_needs)
SETTLE_DEAD_LETTERS = Permission(_settle_letters_needs)
ALTER_GROUP = Permission(_alter_group_needs)
RESET_OFFSETS = Permission(_reset_offsets_needs)
PAUSE_GROUP = Permission(_pause_group_needs)
DESCRIBE_RESOURCE_CONFIGS = Permission(
    each=PerItem("resources", "resources", _describe_configs_needs, lambda item, fields: ResourceConfigs(**fields))
)
DESCRIBE_PRODUCERS = Permission(
    each=PerItem(
        "partitions",
        "partitions",
        lambda item: ((Operation.READ, ResourceKind.TOPIC, item.topic),),
        lambda item, fields: ReplicaProducers(**fields),
    )
)
PRODUCE = transactional(per_partition(Operation.WRITE, m.ProduceResult))._replace(request_key="transactional_id")
FIND_TRANSACTION_COORDINATOR = Permission(on_transactional_id=Operation.DESCRIBE)
INIT_TRANSACTIONS = transactional(Permission())
END_TRANSACTION = transactional(Permission(_transaction_offsets_needs))
ABORT_TRANSACTION = transactional(Permission(instead=(Operation.ALTER, ResourceKind.CLUSTER, CLUSTER)))
"""Either permission is enough, as in Kafka: WRITE on the transactional id allows fencing its producer, and ALTER on the
cluster allows writing transaction markers."""
DESCRIBE_TRANSACTIONS = Permission(
    each=PerItem(
        "transactional_ids",
        "transactions",
        lambda item: ((Operation.DESCRIBE, ResourceKind.TRANSACTIONAL_ID, resource_name(item)),),
        lambda item, fields: t.TransactionInfo(transactional_id=item, **fields),
    )
)
"""For a request that lists all transactional ids, the handler omits the ids that the principal may not describe."""
ALTER_USERS = Permission(
    each=PerItem("users", "users", _user_change_needs, lambda item, fields: s.UserResult(name=item.name, **fields))
)
ROTATE_PASSWORD = Permission(lambda message: ((Operation.ALTER, ResourceKind.USER, message.name),))
ALTER_TOKENS = Permission(
    each=PerItem(
        "tokens", "tokens", _token_change_needs, lambda item, fields: s.TokenResult(token_id=item.token_id, **fields)
    )
)

ACL_OPERATIONS: Mapping[ResourceKind, frozenset[Operation]] = {
    ResourceKind.ALL: frozenset(Operation) - {Operation.IDEMPOTENT_WRITE},
    ResourceKind.TOPIC: frozenset(
        (
            Operation.ALL, Operation.READ, Operation.WRITE, Operation.CREATE, Operation.DELETE, Operation.ALTER,
            Operation.DESCRIBE, Operation.ALTER_CONFIGS,
        )
    ),
    ResourceKind.GROUP: frozenset(
        (Operation.ALL, Operation.READ, Operation.DELETE, Operation.ALTER, Operation.DESCRIBE)
    ),
    ResourceKind.CLUSTER: frozenset(
        (
            Operation.ALL, Operation.ALTER, Operation.DESCRIBE, Operation.ALTER_CONFIGS, Operation.DESCRIBE_CONFIGS,
            Operation.CLUSTER_ACTION,
        )
    ),
    ResourceKind.USER: frozenset(
        (Operation.ALL, Operation.CREATE, Operation.ALTER, Operation.DELETE, Operation.DESCRIBE)
    ),
    ResourceKind.TRANSACTIONAL_ID: frozenset((Operation.ALL, Operation.WRITE, Operation.DESCRIBE)),
}  # fmt: skip
"""The operations that native APIs can require, by resource kind."""
KAFKA_ACL_OPERATIONS: Mapping[ResourceKind, frozenset[Operation]] = {
    ResourceKind.TOPIC: frozenset((Operation.DESCRIBE_CONFIGS,)),
    ResourceKind.GROUP: frozenset((Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS)),
    ResourceKind.CLUSTER: frozenset((Operation.CREATE, Operation.IDEMPOTENT_WRITE)),
}
"""Further operations that Kafka defines for ACLs.

An ACL whose operation is neither here nor in `ACL_OPERATIONS` has no effect.
"""
