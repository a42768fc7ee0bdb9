"""The context of a Kafka request handler: the broker, the state of a connection, and the current request."""

from __future__ import annotations

import asyncio
import hashlib
import math
import random
from collections.abc import Callable, Container, Iterable, Sequence, Sized
from typing import Any, NamedTuple, TypeVar

import msgspec

from flyq.broker.groups.offsets_topic import name_of_id, topic_named
from flyq.broker.lifecycle import BrokerCore
from flyq.kafka.batch_order import BatchOrder
from flyq.kafka.errors import Code
from flyq.kafka.lost_brokers import LostBrokers
from flyq.kafka.served_ids import ServedIds
from flyq.kafka.share_sessions import ShareSessions
from flyq.kafka.silent_producers import SilentProducers
from flyq.kafka.throttle import max_throttle_time
from flyq.metadata.image.group_image import FIRST_COORDINATOR_EPOCH, OffsetsPartition
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_TRANSACTION_TIMEOUT_MS, MIN_CLASSIC_SESSION_MS
from flyq.model.listeners import KAFKA, endpoint_name
from flyq.model.messages.core import ListOffsetsRequest, ListOffsetsResponse, Message, OffsetQuery, OffsetResult
from flyq.model.request import Peer, Reply, ServiceRequest, ServiceResult, StageTimer
from flyq.model.security import Operation, ResourceKind
from flyq.protocol.apis import LIST_OFFSETS
from flyq.protocol.request import Request
from flyq.security.authn.scram import ScramServer
from flyq.security.authz.authorizer import covers, decide

OPERATIONS = {
    2: Operation.ALL, 3: Operation.READ, 4: Operation.WRITE, 5: Operation.CREATE, 6: Operation.DELETE,
    7: Operation.ALTER, 8: Operation.DESCRIBE, 9: Operation.CLUSTER_ACTION, 10: Operation.DESCRIBE_CONFIGS,
    11: Operation.ALTER_CONFIGS, 12: Operation.IDEMPOTENT_WRITE,
}  # fmt: skip
"""The FlyQ operation for each of Kafka's ACL operation codes."""
_OPERATION_CODES_BY_KIND = {
    ResourceKind.TOPIC: (3, 4, 5, 6, 7, 8, 10, 11),
    ResourceKind.GROUP: (3, 6, 8, 10, 11),
    ResourceKind.CLUSTER: (5, 7, 8, 9, 10, 11, 12),
}
_NO_PAYLOAD = memoryview(b"")

R = TypeVar("R", bound=Message)


class KafkaSettings(NamedTuple):
    """Listener settings. With `advertise_local`, the default listener advertises the address that a client dialed."""

    auto_create_topics: bool = True
    num_partitions: int = 1
    advertise_local: bool = False
    data_dir: str = ""
    default_cleanup_policy: str = "delete"
    max_transaction_timeout_ms: int = MAX_TRANSACTION_TIMEOUT_MS
    min_session_timeout_ms: int = MIN_CLASSIC_SESSION_MS


class BoundPort(NamedTuple):
    host: str
    port: int
    uses_tls: bool


class Node(NamedTuple):
    host: str
    port: int
    rack: str | None


class KafkaBroker:
    """The part of a broker that the listener uses. Lookups here are not filtered by ACLs."""

    def __init__(self, core: BrokerCore, broker_id: int, settings: KafkaSettings) -> None:
        self._core = core
        self.broker_id = broker_id
        self.cluster_id = core.cluster_id
        self.settings = settings
        self.execute = core.execute
        self.log_start_offset = core.log_start_offset
        self.ports: dict[str, BoundPort] = {}
        """The open Kafka ports, by listener name."""
        self.logins = core.logins
        self.registry = core.registry
        self.lost_brokers = LostBrokers()
        self.served_ids = ServedIds()
        self.share_sessions = ShareSessions()
        self.silent_producers = SilentProducers(broker_id)
        self.pattern_matching = asyncio.Lock()
        """Serializes the ListTransactions requests that have a regular expression, because each starts a process."""
        digest = hashlib.sha256(core.cluster_id.encode()).digest()
        # With the top bit clear, a topic UUID in base64 cannot start with "-", which tools take for an option.
        self._uuid_prefix = bytes((digest[0] & 127,)) + digest[1:8]

    @property
    def is_serving(self) -> bool:
        return self._core.started and not self.registry.is_closing

    def handle(self, request: Request) -> ServiceResult:
        """Run a native request. Unlike `execute`, this can forward it to other brokers."""
        return self._core.handle(request)

    def is_isolated(self) -> bool:
        """Whether this broker has lost contact with the controller, so that its partitions may have newer leaders."""
        return bool(self._core.membership_problems)

    @property
    def image(self) -> MetadataImage:
        return self._core.image

    def controller_id(self, listed: Iterable[int]) -> int:
        """Return the broker, among `listed`, to which clients should send admin requests.

        Every broker accepts them, so it is this one, unless it may be unable to reach the real controller.
        """
        fenced = self.image.fenced
        if self._core.leader is not None and self.broker_id not in fenced:
            return self.broker_id
        others = [broker_id for broker_id in listed if broker_id != self.broker_id and broker_id not in fenced]
        # The metadata may be stale, so a fixed choice could always name a broker that is down.
        return random.choice(others) if others else self.broker_id

    def topic_id(self, name: str) -> int | None:
        topic = topic_named(self._core.image, name)
        return None if topic is None else topic.topic_id

    def topic_name(self, topic_id: int) -> str | None:
        return name_of_id(self._core.image, topic_id)

    def topic_uuid(self, topic_id: int) -> bytes:
        return self._uuid_prefix + topic_id.to_bytes(8)

    def id_of_uuid(self, uuid: bytes) -> int | None:
        """Return the topic id in a UUID of this cluster. The topic need not exist."""
        return int.from_bytes(uuid[8:]) if uuid[:8] == self._uuid_prefix and uuid[8] < 128 else None


class Session(msgspec.Struct):
    """The state of one connection.

    Attributes:
        confidential: The connection uses TLS or loopback, so it may carry a password.
        mechanism: The SASL mechanism, while authentication is in progress.
        headerless_tokens: SASL tokens arrive without request headers (SaslHandshake v0).
        closing: Close the connection after the current response.
        is_librdkafka: The client's software name in ApiVersions is that of librdkafka or a common binding.
        disconnect: Closes the connection after the responses in flight. None once the connection is closed.
        stall_check: The timer of `stalled_offsets`, while it waits for the offsets of a transaction.
        disconnected: The client has closed its side of the connection, or the connection is lost.
        coordinator_epochs: The leader epoch of each offsets partition when the connection was accepted, or when it
            last made a transaction request of that partition's coordinator. Empty before there were any.
        offsets_refused: The last TxnOffsetCommit was refused as a possible duplicate.
    """

    broker: KafkaBroker
    peer: Peer
    confidential: bool = False
    mechanism: str = ""
    headerless_tokens: bool = False
    scram: ScramServer | None = None
    closing: bool = False
    batch_order: BatchOrder = msgspec.field(default_factory=BatchOrder)
    is_librdkafka: bool = False
    disconnect: Callable[[], None] | None = None
    stall_check: asyncio.TimerHandle | None = None
    disconnected: bool = False
    coordinator_epochs: dict[int, int] = {}
    offsets_refused: bool = False

    def cancel_stall_check(self) -> None:
        if self.stall_check is not None:
            self.stall_check.cancel()
            self.stall_check = None

    def coordinator_has_changed(self, partition: OffsetsPartition) -> bool:
        """Return whether the partition has had a new coordinator since the epoch in `coordinator_epochs`."""
        return partition.leader_epoch > self.coordinator_epochs.get(partition.number, FIRST_COORDINATOR_EPOCH)


class Call(msgspec.Struct):
    """One request in flight. `broker` and `peer` are those of `session`.

    Attributes:
        stages: Times the stages of the request, if it is sampled for latency metrics.
        rate_quotas: The rate quotas that determine the throttle time of this API. Empty if no quotas are configured.
        payload_released: If set, the request's buffer stays in use after the response, until this future completes.
        exceeds_read_quota: The request is a fetch that must get an empty response.
    """

    session: Session
    broker: KafkaBroker
    peer: Peer
    version: int
    flexible: bool
    stages: StageTimer | None = None
    rate_quotas: Sequence[str] = ()
    payload_released: asyncio.Future[object] | None = None
    exceeds_read_quota: bool = False

    def execute(self, message: Message, payload: memoryview = _NO_PAYLOAD) -> ServiceResult[Any]:
        """Call the broker service that handles `message`, without checking its fields' sizes and ranges."""
        if self.rate_quotas and (meter := self.broker.registry.meter) is not None:
            meter.client_quota(self.peer).limit_read(message, asyncio.get_running_loop().time())
        # The last argument is `metered`: the Kafka listener charges the rate quotas itself, so the service must not.
        return self.broker.execute(ServiceRequest(self.peer, message, payload, self.stages, True))

    def check_and_execute(self, message: Message) -> ServiceResult[Any]:
        """Check a message against the limits of its type, and call its service."""
        try:
            msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message))
        except msgspec.ValidationError as error:
            raise InvalidRequest(str(error)) from None
        return self.execute(message)

    async def run(self, message: Message, response: type[R]) -> R:
        """Like `check_and_execute`, but wait for the response and return it."""
        result = self.check_and_execute(message)
        reply = result if result is None or isinstance(result, Reply) else await result
        assert reply is not None and isinstance(reply.message, response)
        return reply.message

    async def offsets_at_leaders(self, queries: list[OffsetQuery]) -> list[OffsetResult]:
        """Look up offsets with the client's permissions, also in partitions that other brokers lead."""
        message, peer = (
            ListOffsetsRequest(queries, read_uncommitted=True),
            msgspec.structs.replace(self.peer, forward=True),
        )
        result = self.broker.handle(Request(LIST_OFFSETS, LIST_OFFSETS.max_version, 0, message, _NO_PAYLOAD, peer))
        reply = result if result is None or isinstance(result, Reply) else await result
        assert reply is not None and isinstance(reply.message, ListOffsetsResponse)
        return reply.message.partitions

    def throttle_ms(self, payload: Iterable[Sized] = ()) -> int:
        """Return how long the client must wait to be within its rate quotas, once it has received `payload`."""
        meter = self.broker.registry.meter
        if meter is None:
            return 0
        wait = meter.client_quota(self.peer).wait(
            asyncio.get_running_loop().time(), sum(map(len, payload)), self.rate_quotas
        )
        return min(math.ceil(min(wait, max_throttle_time(self.rate_quotas)) * 1000), 2**31 - 1)

    def nodes(self, also: Container[int] = ()) -> dict[int, Node]:
        """Return this broker, the other live brokers and those in `also`, if they have the client's listener."""
        nodes, name = {}, endpoint_name(KAFKA, self.peer.listener)
        advertise_local = self.broker.settings.advertise_local and not self.peer.listener
        for broker_id, state in sorted(self.broker.image.brokers.items()):
            is_local, endpoint = broker_id == self.broker.broker_id, state.endpoints.get(name)
            if endpoint is not None and (is_local or not state.fenced or broker_id in also):
                host = self.peer.host if is_local and advertise_local else endpoint.host
                nodes[broker_id] = Node(host, endpoint.port, state.rack)
        return nodes

    def missing_topic_error(self, name: str) -> Code:
        """Return the error for a missing topic. A client that may not describe it gets an authorization error."""
        visible = self.allows(Operation.DESCRIBE, ResourceKind.TOPIC, name)
        return Code.UNKNOWN_TOPIC_OR_PARTITION if visible else Code.TOPIC_AUTHORIZATION_FAILED

    def authorized_operations(self, kind: ResourceKind, name: str) -> int:
        """Return the operations that the client may perform on a resource, as Kafka's bit field."""
        return sum(1 << code for code in _OPERATION_CODES_BY_KIND[kind] if self.allows(OPERATIONS[code], kind, name))

    def allows(self, operation: Operation, kind: ResourceKind, name: str) -> bool:
        """Return whether the client has a permission, without auditing. Enforcement is left to the services."""
        peer = self.peer
        # `scopes`, if not empty, restricts the client to those operations, whatever its ACLs allow.
        if peer.scopes and not any(covers(scope, operation) for scope in peer.scopes):
            return False
        return decide(self.broker.image.security, peer.principal, operation, kind, name).allowed
