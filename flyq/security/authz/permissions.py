"""The one table of what each API needs: which operation on which resources. Who enforces it is
`flyq.broker.native.request_authorizer`.

Some requests are refused whole when one thing that they name is not allowed. Where an answer has a result for each
item, each is judged by itself, so that a request about two topics may succeed for one. Listings show what may be
described. An API without an entry is refused to everybody.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeAlias

from flyq.model.messages import compaction as k
from flyq.model.messages import core as m
from flyq.model.messages import index as i
from flyq.model.messages import log as lm
from flyq.model.messages import offset as o
from flyq.model.messages import security as s
from flyq.model.messages.lookup import LookupResult
from flyq.model.security import CLUSTER, Operation, ResourceKind, resource_name
from flyq.protocol import apis

Need: TypeAlias = tuple[Operation, ResourceKind, str | int]
"""An operation on a resource; a number is a topic's id."""
Needs: TypeAlias = Callable[[Any], Iterable[Need]]
"""Of a request, or of an item of one."""


class Each(NamedTuple):
    """The answer has in `answers` one result for each item of `items`, in order. `refused` makes one of an item and the
    fields of an error. `by_topic`: an item needs the same as every other of its `topic_id`."""

    items: str
    answers: str
    needs: Needs
    refused: Callable[[Any, dict[str, Any]], m.Result]
    by_topic: bool = False


class Listing(NamedTuple):
    """A request whose `topics` are names, or None: all. All are those that the principal may describe. A topic that is
    named is answered by `refused`, put in the place of what the answer's `topics` say of it; without that, the request
    is refused whole."""

    refused: Callable[[str, dict[str, Any]], m.Result] | None = None


class Right(NamedTuple):
    """All parts that are there must hold. `whole`: every one of these, or the request is refused. `somewhere`: the
    operation on any one resource of the kind. Every API but one for strangers needs a principal that has shown a name,
    or a rule about `anonymous`. `operators`: a field of the answer for those alone who may describe the cluster."""

    whole: Needs | None = None
    each: Each | None = None
    listing: Listing | None = None
    somewhere: tuple[Operation, ResourceKind] | None = None
    strangers: bool = False
    operators: str = ""


def _cluster(operation: Operation) -> Right:
    need = ((operation, ResourceKind.CLUSTER, CLUSTER),)
    return Right(lambda _: need)


def _group(operation: Operation) -> Right:
    return Right(lambda message: [(operation, ResourceKind.GROUP, resource_name(message.group))])


def _partitions(operation: Operation, result: type[m.PartitionResult]) -> Right:
    """Requests about partitions, one result each."""

    def refused(item: m.PartitionRef, fields: dict[str, Any]) -> m.Result:
        return result(topic_id=item.topic_id, partition=item.partition, **fields)

    return Right(each=Each("partitions", "partitions", _by_id(operation), refused, by_topic=True))


def _by_id(operation: Operation) -> Needs:
    return lambda item: ((operation, ResourceKind.TOPIC, item.topic_id),)


def _refs(operation: Operation) -> Right:
    """Requests about partitions without one result each: all or nothing."""
    return Right(lambda message: [(operation, ResourceKind.TOPIC, ref.topic_id) for ref in message.partitions])


def _topics(needs: Needs, name_of: Callable[[Any], str]) -> Right:
    def refused(item: Any, fields: dict[str, Any]) -> m.Result:
        return m.TopicResult(name=name_of(item), **fields)

    return Right(each=Each("topics", "topics", needs, refused))


def _groups(operation: Operation, result: type[o.GroupResult] | type[o.GroupInfo]) -> Right:
    def needs(group: bytes) -> Iterable[Need]:
        return ((operation, ResourceKind.GROUP, resource_name(group)),)

    return Right(each=Each("groups", "groups", needs, lambda group, fields: result(group=group, **fields)))


def _named_topics(result: type[m.TopicInfo] | type[m.TopicDescription]) -> Right:
    return Right(listing=Listing(lambda name, fields: result(name=name, **fields)))


def _see_partitions(message: Any) -> Iterable[Need]:
    """Of what a request names; it may be about all."""
    ids = [ref.topic_id for ref in getattr(message, "partitions", None) or ()]
    return [(Operation.DESCRIBE, ResourceKind.TOPIC, topic) for topic in (*ids, *(message.topics or ()))]


_LISTED_PARTITIONS = Right(_see_partitions, listing=Listing())


def _altered(topic: m.TopicAlteration) -> Iterable[Need]:
    if topic.set_configs or topic.remove_configs:
        yield Operation.ALTER_CONFIGS, ResourceKind.TOPIC, topic.name
    if topic.partitions or not (topic.set_configs or topic.remove_configs):
        yield Operation.ALTER, ResourceKind.TOPIC, topic.name


def _member(message: Any) -> Iterable[Need]:
    """A member that may not read what it is assigned would keep it from the others. It may always give that back."""
    wanted = message.topics or () if message.epoch >= 0 else ()
    topics = [(Operation.READ, ResourceKind.TOPIC, name) for name in wanted]
    return [(Operation.READ, ResourceKind.GROUP, resource_name(message.group)), *topics]


def _committing() -> Right:
    return _partitions(Operation.READ, o.OffsetCommitResult)._replace(whole=_group(Operation.READ).whole)


def _resetting(message: o.ResetOffsetsRequest) -> Iterable[Need]:
    topics = [(Operation.READ, ResourceKind.TOPIC, ref.topic_id) for ref in message.partitions]
    return [(Operation.ALTER, ResourceKind.GROUP, resource_name(message.group)), *topics]


def _changed_user(change: s.UserChange) -> Iterable[Need]:
    return ((Operation(change.change), ResourceKind.USER, change.name),)


def _changed_token(change: s.TokenChange) -> Iterable[Need]:
    """A token is a way to log in as its user, as a password is."""
    return ((Operation.ALTER, ResourceKind.USER, change.user),)


OPERATIONS: Mapping[ResourceKind, frozenset[Operation]] = {
    ResourceKind.ALL: frozenset(Operation),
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
}  # fmt: skip
"""What something below asks for: a rule about anything else would do nothing."""

RIGHTS: Mapping[int, Right] = {
    apis.API_VERSIONS.key: Right(strangers=True),
    apis.AUTHENTICATE.key: Right(strangers=True),
    apis.METADATA.key: _named_topics(m.TopicInfo),
    apis.CREATE_TOPICS.key: _topics(
        lambda topic: ((Operation.CREATE, ResourceKind.TOPIC, topic.name),), lambda topic: str(topic.name)
    ),
    apis.DELETE_TOPICS.key: _topics(lambda name: ((Operation.DELETE, ResourceKind.TOPIC, name),), str),
    apis.ALTER_TOPICS.key: _topics(_altered, lambda topic: str(topic.name)),
    apis.DESCRIBE_TOPICS.key: _named_topics(m.TopicDescription),
    apis.PRODUCE.key: _partitions(Operation.WRITE, m.ProduceResult),
    apis.FETCH.key: _partitions(Operation.READ, m.FetchResult),
    apis.LIST_OFFSETS.key: _partitions(Operation.DESCRIBE, m.OffsetResult),
    apis.DESCRIBE_LOGS.key: _LISTED_PARTITIONS._replace(operators="health"),
    apis.DELETE_RECORDS.key: _partitions(Operation.DELETE, lm.DeleteRecordsResult),
    apis.INIT_PRODUCER_ID.key: Right(somewhere=(Operation.WRITE, ResourceKind.TOPIC)),
    apis.DESCRIBE_CLUSTER.key: _cluster(Operation.DESCRIBE),
    apis.DESCRIBE_PARTITIONS.key: _LISTED_PARTITIONS,
    apis.ELECT_LEADERS.key: _cluster(Operation.CLUSTER_ACTION),
    apis.RECOVER_PARTITION.key: _cluster(Operation.CLUSTER_ACTION),
    apis.DESCRIBE_CONFIGS.key: _cluster(Operation.DESCRIBE_CONFIGS),
    apis.ALTER_CONFIGS.key: _cluster(Operation.ALTER_CONFIGS),
    apis.DESCRIBE_RAFT.key: _cluster(Operation.DESCRIBE),
    apis.TRANSFER_RAFT.key: _cluster(Operation.CLUSTER_ACTION),
    apis.FIND_COORDINATOR.key: _group(Operation.DESCRIBE),
    apis.GROUP_HEARTBEAT.key: Right(_member),
    apis.OFFSET_COMMIT.key: _committing(),
    apis.OFFSET_FETCH.key: _group(Operation.DESCRIBE),
    apis.LIST_GROUPS.key: Right(),  # its handler leaves out what may not be described
    apis.DESCRIBE_GROUPS.key: _groups(Operation.DESCRIBE, o.GroupInfo),
    apis.DELETE_GROUPS.key: _groups(Operation.DELETE, o.GroupResult),
    apis.REMOVE_MEMBERS.key: _group(Operation.ALTER),
    apis.RESET_OFFSETS.key: Right(_resetting),
    apis.ALTER_GROUP.key: _group(Operation.ALTER),
    apis.LOOKUP.key: _partitions(Operation.READ, LookupResult),
    apis.DESCRIBE_INDEXES.key: _refs(Operation.DESCRIBE),
    apis.DESCRIBE_COMPACTION.key: _LISTED_PARTITIONS,
    apis.RUN_COMPACTION.key: _partitions(Operation.ALTER, k.CompactionAccepted),
    apis.DESCRIBE_BROKER.key: _cluster(Operation.DESCRIBE),
    apis.VERIFY_INDEXES.key: Right(lambda message: ((Operation.DESCRIBE, ResourceKind.TOPIC, message.topic_id),)),
    apis.REBUILD_INDEXES.key: _partitions(Operation.ALTER, i.RebuildResult),
    apis.DESCRIBE_HISTORY.key: _cluster(Operation.DESCRIBE),
    apis.DESCRIBE_USERS.key: Right(),  # as with groups
    apis.ALTER_USERS.key: Right(
        each=Each("users", "users", _changed_user, lambda change, fields: s.UserResult(name=change.name, **fields))
    ),
    apis.DESCRIBE_TOKENS.key: Right(),  # as with groups
    apis.ALTER_TOKENS.key: Right(
        each=Each(
            "tokens", "tokens", _changed_token, lambda change, fields: s.TokenResult(token_id=change.token_id, **fields)
        )
    ),
    apis.DESCRIBE_ACLS.key: _cluster(Operation.DESCRIBE),
    apis.ALTER_ACLS.key: _cluster(Operation.ALTER),
    apis.CHECK_ACCESS.key: _cluster(Operation.DESCRIBE),
    apis.DESCRIBE_QUOTAS.key: _cluster(Operation.DESCRIBE),
    apis.ALTER_QUOTA.key: _cluster(Operation.ALTER),
}
