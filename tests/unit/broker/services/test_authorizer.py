"""Every API enforces its ACLs, for anonymous, unauthorized and authorized principals."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from flyq.broker.native.forwarding.split import NAMED_BROKER_APIS
from flyq.broker.services.operations import OPERATIONS
from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.broker.telemetry import BrokerMetrics
from flyq.metadata.image.group_image import GroupsImage, OffsetsPartition
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.model.errors import FlyqError, NotAuthorized, UnknownTopicId
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import index as i
from flyq.model.messages import share as sh
from flyq.model.messages import transaction as t
from flyq.model.messages.kafka_group import NamedOffset
from flyq.model.request import Peer, Reply, ServiceRequest, ServiceResult
from flyq.model.security import NO_SECURITY, Acl, Operation, ResourceKind, SecurityView, resource_name
from flyq.protocol import apis
from flyq.protocol.apis import APIS, Api
from flyq.security.authz.permissions import ACL_OPERATIONS
from flyq.telemetry.metrics import Metrics
from tests.support.security.permission_cases import (
    ANN,
    CASES,
    EVERYTHING,
    KIND,
    OFFSETS,
    OP,
    ORDERS,
    READ,
    READ_GROUP,
    REF,
    SECRETS,
    SEE_ID,
    WRITE,
    WRITE_ID,
    Case,
)

PERMISSIONS_PAGE = (Path(__file__).parents[4] / "docs" / "reference" / "permissions.md").read_text()


KAFKA_TRANSACTION_CASES = [
    Case(t.FindTransactionCoordinatorRequest(b"billing"), (SEE_ID,)),
    Case(t.AddPartitionsToTransactionRequest(b"billing", 7, 0, [REF]), (WRITE_ID, WRITE)),
    Case(t.AddGroupToTransactionRequest(b"billing", 7, 0, b"shop"), (WRITE_ID, READ_GROUP)),
    Case(
        t.TransactionOffsetsRequest(b"billing", 7, 0, b"shop", [NamedOffset(topic="orders", partition=0)]),
        (WRITE_ID, READ_GROUP, READ),
    ),
]
"""Transaction requests that only the Kafka listener sends."""
TRANSACTIONAL_PRODUCE = Case(
    m.ProduceRequest([m.ProducePartition(ORDERS, 0)], transactional_id=b"billing"), (WRITE_ID, WRITE)
)
OPEN = {apis.API_VERSIONS, apis.AUTHENTICATE}
TO_ALL_USERS = {
    apis.METADATA,
    apis.DESCRIBE_TOPICS,
    apis.LIST_GROUPS,
    apis.DESCRIBE_USERS,
    apis.DESCRIBE_TOKENS,
    apis.DESCRIBE_SCHEMAS,
    apis.DESCRIBE_CANCELLATIONS,
}
"""They show what may be seen; tested one by one below."""


def needs_text(api: Api) -> str:
    """What docs/reference/permissions.md says of it."""
    if api in OPEN:
        return "nothing"
    if api in TO_ALL_USERS:
        return "a login; shows what may be described"
    if api is apis.ALTER_USERS:
        return "create, alter or delete on user, depending on the change"
    if api is apis.SHARE_FETCH:  # its handler checks the topics
        return "read on group, read on topic"
    if api is apis.ABORT_TRANSACTION:
        return "write on transactional_id, or alter on cluster"
    return ", ".join(f"{operation} on {kind}" for operation, kind, _ in CASES[api].rules)


class World:
    """A guard before a handler that notes what reaches it."""

    def __init__(self, *rules: Acl, enabled: bool = True) -> None:
        topics = {
            name: TopicState(name, topic_id, {}, (PartitionState(topic_id, 0, (1,), (1,), (), 1, 1, 0),))
            for name, topic_id in (("orders", ORDERS), ("secrets", SECRETS))
        }
        self.image = MetadataImage(
            "c",
            topics_by_name=topics,
            topics_by_id={topic.topic_id: topic for topic in topics.values()},
            groups=GroupsImage(OFFSETS, (OffsetsPartition(0, 1, 1),)),
            security=SecurityView(enabled=True, acls=tuple(sorted(rules)), index=1) if enabled else NO_SECURITY,
        )
        self.guard = RequestAuthorizer(lambda: self.image, BrokerMetrics(Metrics()), lambda *_: None)
        self.reached: list[ServiceRequest] = []
        self.response: Any = None

    def send_request(
        self, api: Api, message: m.Message, peer: Peer | None = None, payload: bytes = b""
    ) -> ServiceResult:
        request = ServiceRequest(peer or Peer(principal=ANN), message, memoryview(bytearray(payload)))
        return self.guard.authorize(OPERATIONS[type(message)], request, self._handle)

    def _handle(self, request: ServiceRequest) -> ServiceResult:
        self.reached.append(request)
        response: ServiceResult = self.response
        return response


def allow(operation: Operation, kind: ResourceKind, pattern: str, principal: str = ANN) -> Acl:
    return Acl(principal, operation, kind, pattern)


def refused(world: World, api: Api, message: m.Message, peer: Peer | None = None) -> bool:
    """Whether the request, or every item of it, was refused without calling a handler."""
    try:
        reply = world.send_request(api, message, peer)
    except NotAuthorized:
        return not world.reached
    each = OPERATIONS[api.request].permission.each
    if world.reached or each is None:
        return False
    assert isinstance(reply, Reply)
    results = getattr(reply.message, each.results)
    return bool(results) and all(result.error == NotAuthorized.code for result in results)


def test_every_api_declares_its_permissions() -> None:
    # The Kafka operations have their own cases in tests/integration/kafka/test_authorization.py.
    native = {request for request in OPERATIONS if ".kafka_" not in request.__module__}
    native -= {sh.KafkaShareHeartbeatRequest, sh.KafkaShareFetchRequest, sh.KafkaShareAcknowledgeRequest}
    native -= {type(case.message) for case in KAFKA_TRANSACTION_CASES}
    native.add(apis.DELETE_OFFSETS.request)  # both protocols have it
    assert native == {api.request for api in APIS.values() if api not in OPEN}
    assert {*CASES, *OPEN, *TO_ALL_USERS} == set(APIS.values())


@pytest.mark.parametrize("api", APIS.values(), ids=lambda api: api.name)
def test_required_permissions_are_documented(api: Api) -> None:
    rows = [line.strip("| ").split(" | ") for line in PERMISSIONS_PAGE.splitlines() if line.startswith("| ")]
    assert [needs for names, needs in rows if api.name in names.split(", ")] == [needs_text(api)]


def test_acls_cover_exactly_the_required_permissions() -> None:
    requested: dict[ResourceKind, set[Operation]] = {KIND.USER: {OP.CREATE, OP.ALTER, OP.DESCRIBE}}
    for case in CASES.values():
        for operation, kind, _ in case.rules:
            requested.setdefault(kind, set()).add(operation)
    assert requested.pop(KIND.ALL) == {OP.ALL}
    assert {kind: operations | {OP.ALL} for kind, operations in requested.items()} == {
        kind: set(operations) for kind, operations in ACL_OPERATIONS.items() if kind is not KIND.ALL
    }


@pytest.mark.parametrize("api", CASES, ids=lambda api: api.name)
def test_every_api_is_denied_unless_an_acl_allows_it(api: Api) -> None:
    case = CASES[api]
    rules = [allow(*rule) for rule in case.rules]
    everything_else = [allow(OP.ALL, kind, f"other-{kind}") for kind in (KIND.TOPIC, KIND.GROUP, KIND.USER)]
    for principal in ("anonymous", "User:bob", "User:", ""):
        assert refused(World(*rules), api, case.message, Peer(principal=principal)), principal
    others = [rule for rule in everything_else if api is not apis.INIT_PRODUCER_ID]
    assert refused(World(*others), api, case.message)
    for missing in rules:
        assert refused(World(*others, *(rule for rule in rules if rule != missing)), api, case.message), str(missing)
    right = World(*rules)
    right.send_request(api, case.message)
    assert [request.message for request in right.reached] == [case.message]
    denied = World(*rules, msgspec.structs.replace(rules[0], pattern="*", allow=False))
    assert refused(denied, api, case.message)


@pytest.mark.parametrize("api", [*CASES, *sorted(TO_ALL_USERS, key=lambda api: api.name)], ids=lambda api: api.name)
def test_an_unauthenticated_client_is_denied_everything(api: Api) -> None:
    message = CASES[api].message if api in CASES else api.request()
    assert refused(World(allow(OP.ALL, KIND.ALL, "*")), api, message, Peer())


@pytest.mark.parametrize("api", [*CASES, *sorted(TO_ALL_USERS, key=lambda api: api.name)], ids=lambda api: api.name)
def test_without_access_control_requests_pass_unchanged(api: Api) -> None:
    message = CASES[api].message if api in CASES else api.request()
    world = World(enabled=False)
    world.send_request(api, message, Peer())
    assert world.reached[0].message is message


# -- transactions -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "case", [*KAFKA_TRANSACTION_CASES, TRANSACTIONAL_PRODUCE], ids=lambda case: type(case.message).__name__
)
def test_a_transactional_request_needs_each_of_its_permissions(case: Case) -> None:
    operation = OPERATIONS[type(case.message)]
    api = Api(-1, operation.name, operation.request, operation.response)
    rules = [allow(*rule) for rule in case.rules]
    other_id = allow(OP.ALL, KIND.TRANSACTIONAL_ID, "other")
    for missing in rules:
        assert refused(World(other_id, *(rule for rule in rules if rule != missing)), api, case.message), str(missing)
    assert not refused(World(*rules), api, case.message)


def test_a_topic_that_is_cached_as_writable_does_not_authorize_a_transactional_id() -> None:
    world = World(allow(*WRITE))
    world.send_request(apis.PRODUCE, CASES[apis.PRODUCE].message)
    with pytest.raises(NotAuthorized, match="may not write transactional_id billing") as raised:
        world.send_request(apis.PRODUCE, TRANSACTIONAL_PRODUCE.message)
    assert raised.value.details["kind"] == "transactional_id"
    assert len(world.reached) == 1


def test_alter_on_the_cluster_allows_aborting_a_transaction_but_not_ending_it() -> None:
    rule = allow(OP.ALTER, KIND.CLUSTER, "cluster")
    assert not refused(World(rule), apis.ABORT_TRANSACTION, t.AbortTransactionRequest(b"billing"))
    assert refused(World(rule), apis.END_TRANSACTION, t.EndTransactionRequest(b"billing", 7, 0, False))
    assert refused(World(rule), apis.INIT_TRANSACTIONS, t.InitTransactionsRequest(b"billing"))


@pytest.mark.parametrize("api", [apis.INIT_TRANSACTIONS, apis.END_TRANSACTION, apis.ABORT_TRANSACTION])
def test_token_scopes_limit_transactions(api: Api) -> None:
    for scopes, allowed in (((OP.READ, OP.DESCRIBE), False), ((OP.READ, OP.WRITE), True)):
        peer = Peer(principal=ANN, scopes=scopes)
        assert refused(World(allow(*EVERYTHING)), api, CASES[api].message, peer) != allowed


# -- requests that are allowed in part ----------------------------------------------------------------------------


def test_a_produce_to_two_topics_may_be_allowed_for_one() -> None:
    world = World(allow(OP.WRITE, KIND.TOPIC, "orders"))
    world.response = Reply(m.ProduceResponse([m.ProduceResult(topic_id=ORDERS, partition=0, base_offset=7)]))
    parts = [m.ProducePartition(SECRETS, 0, 3), m.ProducePartition(ORDERS, 0, 4), m.ProducePartition(9, 0, 2)]
    reply = world.send_request(apis.PRODUCE, m.ProduceRequest(parts), payload=b"aaabbbbcc")
    assert isinstance(reply, Reply)
    assert [(r.topic_id, r.error, r.base_offset) for r in reply.message.partitions] == [  # type: ignore[attr-defined]
        (SECRETS, NotAuthorized.code, -1),
        (ORDERS, 0, 7),
        (9, UnknownTopicId.code, -1),
    ]
    (request,) = world.reached
    assert bytes(request.payload) == b"bbbb"


def test_a_request_without_a_response_is_refused_whole() -> None:
    """With acks=0 there is no response that could name the denied partition."""
    world = World(allow(OP.WRITE, KIND.TOPIC, "orders"))
    message = m.ProduceRequest([m.ProducePartition(ORDERS, 0), m.ProducePartition(SECRETS, 0)], acks=0)
    with pytest.raises(NotAuthorized):
        world.send_request(apis.PRODUCE, message)
    assert not world.reached


async def test_a_fetch_that_is_refused_in_part_does_not_wait() -> None:
    world = World(allow(OP.READ, KIND.TOPIC, "orders"))
    later: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    world.response = later
    message = m.FetchRequest([m.FetchPartition(ORDERS, 0), m.FetchPartition(SECRETS, 0)], max_wait_ms=60_000)
    result = world.send_request(apis.FETCH, message)
    assert isinstance(result, Awaitable)
    assert world.reached[0].message.max_wait_ms == 0  # type: ignore[attr-defined]
    later.set_result(Reply(m.FetchResponse([m.FetchResult(topic_id=ORDERS, size=2)]), (b"xy",)))
    reply = await result
    assert reply is not None
    assert [r.error for r in reply.message.partitions] == [0, NotAuthorized.code]  # type: ignore[attr-defined]
    assert reply.payload == (b"xy",)


def test_the_offsets_topic_is_authorized_like_other_topics() -> None:
    message = m.FetchRequest([m.FetchPartition(OFFSETS, 0)])
    assert refused(World(allow(OP.READ, KIND.TOPIC, "orders")), apis.FETCH, message)
    world = World(allow(OP.READ, KIND.TOPIC, "__consumer_offsets"))
    world.send_request(apis.FETCH, message)
    assert world.reached


# -- listings -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("api", [apis.METADATA, apis.DESCRIBE_TOPICS, apis.DESCRIBE_LOGS, apis.DESCRIBE_PARTITIONS])
def test_listings_contain_only_visible_topics(api: Api) -> None:
    one = World(allow(OP.READ, KIND.TOPIC, "orders"))
    one.send_request(api, api.request())
    assert one.reached[0].message.topics == ["orders"]  # type: ignore[attr-defined]
    everything = World(allow(OP.DESCRIBE, KIND.TOPIC, "*"))
    everything.send_request(api, api.request())
    assert everything.reached[0].message.topics is None  # type: ignore[attr-defined]


def test_the_existence_of_a_hidden_topic_is_not_revealed() -> None:
    world = World(allow(OP.READ, KIND.TOPIC, "orders"))
    gone = m.TopicInfo(name="nothing", error=80, message="there is no topic")
    world.response = Reply(
        m.MetadataResponse(
            "c", 1, 1, [], [m.TopicInfo(name="secrets", topic_id=SECRETS), gone, m.TopicInfo(name="orders")]
        )
    )
    reply = world.send_request(apis.METADATA, m.MetadataRequest(["secrets", "nothing", "orders"]))
    assert isinstance(reply, Reply)
    secrets, nothing, orders = reply.message.topics  # type: ignore[attr-defined]
    assert secrets.error == nothing.error == NotAuthorized.code
    assert (secrets.topic_id, secrets.message.replace("secrets", "X")) == (0, nothing.message.replace("nothing", "X"))
    assert orders.error == 0


def test_topic_ids_do_not_reveal_hidden_names() -> None:
    """Ids are small and easy to guess, so a refusal by id must not reveal the name."""
    world = World(allow(OP.READ, KIND.TOPIC, "orders"))
    requested = m.FetchRequest([m.FetchPartition(topic_id, 0) for topic_id in (SECRETS, OFFSETS)])
    reply = world.send_request(apis.FETCH, requested)
    assert isinstance(reply, Reply)
    for topic_id, result in zip((SECRETS, OFFSETS), reply.message.partitions, strict=True):  # type: ignore[attr-defined]
        assert (result.error, result.message) == (
            NotAuthorized.code,
            f"User:ann may not read topic of id {topic_id}",
        )
    with pytest.raises(NotAuthorized, match="of id 2"):
        world.send_request(apis.DESCRIBE_INDEXES, i.DescribeIndexesRequest([m.PartitionRef(SECRETS, 0)]))
    with pytest.raises(NotAuthorized, match="write topic orders"):  # a principal that may see the topic gets its name
        world.send_request(apis.PRODUCE, m.ProduceRequest([m.ProducePartition(ORDERS, 0)], acks=0))


def test_health_details_are_for_operators_only() -> None:
    for rules, health in (((), []), ((allow(OP.DESCRIBE, KIND.CLUSTER, "*"),), ["the disk is full"])):
        world = World(allow(OP.READ, KIND.TOPIC, "orders"), *rules)
        world.response = Reply(m.DescribeLogsResponse([], None, ["the disk is full"]))
        reply = world.send_request(apis.DESCRIBE_LOGS, m.DescribeLogsRequest())
        assert isinstance(reply, Reply)
        assert reply.message.health == health  # type: ignore[attr-defined]


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize(
    ("operations", "scopes", "gets_values"),
    [
        ((OP.DESCRIBE,), (), False),
        ((OP.DESCRIBE, OP.DESCRIBE_CONFIGS), (), True),
        ((OP.DESCRIBE, OP.DESCRIBE_CONFIGS), (OP.DESCRIBE,), False),
    ],
)
def test_the_values_of_broker_settings_need_describe_configs(
    operations: tuple[Operation, ...], scopes: tuple[Operation, ...], gets_values: bool, remote: bool
) -> None:
    world = World(*(allow(operation, KIND.CLUSTER, "*") for operation in operations))
    message = b.DescribeBrokerRequest(settings=True, setting_values=True)
    request = ServiceRequest(Peer(principal=ANN, scopes=scopes), message)
    world.guard.authorize(OPERATIONS[type(message)], request, world._handle, remote)
    assert [it.message for it in world.reached] == [b.DescribeBrokerRequest(settings=True, setting_values=gets_values)]


def test_listings_contain_only_visible_groups() -> None:
    world = World(allow(OP.READ, KIND.GROUP, "shop\\xff"))
    assert world.guard.can_describe(Peer(principal=ANN), KIND.GROUP, resource_name(b"shop\xff"))
    assert not world.guard.can_describe(Peer(principal=ANN), KIND.GROUP, "shop")
    assert World(enabled=False).guard.can_describe(Peer(), KIND.GROUP, "shop")


# -- tokens -------------------------------------------------------------------------------------------------------


def test_a_token_is_valid_only_for_its_scopes() -> None:
    world = World(allow(OP.ALL, KIND.ALL, "*"))
    reader = Peer(principal=ANN, scopes=(OP.READ,))
    world.send_request(apis.FETCH, CASES[apis.FETCH].message, reader)
    world.send_request(apis.LIST_OFFSETS, CASES[apis.LIST_OFFSETS].message, reader)
    world.reached.clear()
    for api in (apis.PRODUCE, apis.INIT_PRODUCER_ID, apis.DELETE_TOPICS, apis.ALTER_CONFIGS):
        assert refused(world, api, CASES[api].message, reader), api.name


def test_a_refusal_caused_by_the_token_says_so() -> None:
    """`acls check` would say that the user may."""
    world = World(allow(OP.ALL, KIND.ALL, "*"))
    reader = Peer(principal=ANN, scopes=(OP.READ,))
    for api in (apis.INIT_PRODUCER_ID, apis.ALTER_CONFIGS):
        with pytest.raises(NotAuthorized, match=f"this token of {ANN} may not"):
            world.send_request(api, CASES[api].message, reader)


def test_requests_for_another_broker_do_not_depend_on_token_scopes() -> None:
    """The handler knows the principal but not the token's scopes, so scopes must not affect its response."""
    for api in APIS.values():
        if api.key in NAMED_BROKER_APIS:
            assert {operation for operation, *_ in CASES[api].rules} == {OP.DESCRIBE}
    world = World(allow(OP.DESCRIBE, KIND.TOPIC, "orders"))

    def send_request(*scopes: Operation) -> None:
        peer = Peer(principal=ANN, scopes=scopes)
        message = c.DescribePartitionsRequest()
        request = ServiceRequest(peer, message)
        world.guard.authorize(OPERATIONS[type(message)], request, world._handle, remote=True)

    send_request()
    send_request(OP.DESCRIBE)
    assert [request.message.topics for request in world.reached] == [None, None]  # type: ignore[attr-defined]
    with pytest.raises(NotAuthorized):
        send_request(OP.CREATE)


def test_the_partitions_of_a_fetch_session_are_left_to_its_handler() -> None:
    world, message = World(), m.FetchRequest([m.FetchPartition(SECRETS, 0)], session_id=7, session_epoch=1)
    world.send_request(apis.FETCH, message)
    assert [request.message for request in world.reached] == [message]


def test_a_removed_acl_takes_effect_at_once() -> None:
    world = World(allow(OP.READ, KIND.TOPIC, "orders"))
    world.send_request(apis.FETCH, CASES[apis.FETCH].message)
    world.image = world.image.with_security(2, SecurityView(enabled=True, index=2))
    world.reached.clear()
    assert refused(world, apis.FETCH, CASES[apis.FETCH].message)


def test_decisions_are_cached_per_principal_api_and_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(allow(OP.READ, KIND.TOPIC, "orders"), allow(OP.READ, KIND.TOPIC, "secrets", "User:bob"))
    message = CASES[apis.FETCH].message
    world.send_request(apis.FETCH, message)
    with monkeypatch.context() as patch:
        patch.setattr(world.guard, "_evaluate", lambda *_: pytest.fail("a known answer is not worked out again"))
        world.send_request(apis.FETCH, message)
    world.reached.clear()
    assert refused(world, apis.FETCH, message, Peer(principal="User:bob"))
    assert refused(world, apis.FETCH, message, Peer(principal=ANN, scopes=(OP.WRITE,)))
    assert refused(world, apis.PRODUCE, CASES[apis.PRODUCE].message)
    assert refused(world, apis.FETCH, m.FetchRequest([m.FetchPartition(SECRETS, 0)]))


def test_remembered_grants_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.broker.services.policies.grants.MAX_GRANT_BYTES", 3_000)
    world, message = World(allow(OP.READ, KIND.TOPIC, "*", "User:*")), CASES[apis.FETCH].message
    peers = [Peer(principal=f"User:{number}") for number in range(50)]
    for peer in peers:
        world.send_request(apis.FETCH, message, peer)
    assert 0 < sum(world.guard.grants.cover("fetch", peer, message) for peer in peers) < 10


@pytest.mark.parametrize(
    "operation", [op for op in OPERATIONS.values() if op.permission.can_be_remembered], ids=lambda op: op.name
)
def test_a_grant_that_is_remembered_depends_only_on_its_keys(operation: Any) -> None:
    """Reading any other field of these stand-ins raises."""
    permission = operation.permission
    assert permission.each.items == "partitions" and permission.listing is None
    assert list(permission.each.needs(SimpleNamespace(**{permission.each.key: "x"})))
    if permission.whole is not None:
        assert list(permission.whole(SimpleNamespace(**{permission.request_key: b"x"})))
    assert permission.on_transactional_id is None or permission.request_key == "transactional_id"


def test_refusals_name_the_missing_permission() -> None:
    with pytest.raises(FlyqError, match="User:ann may not cluster_action cluster cluster"):
        World().send_request(apis.ELECT_LEADERS, CASES[apis.ELECT_LEADERS].message)
