"""The Produce handler: what it submits to the broker, and what it tells the client."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from flyq.kafka.broker import KafkaSettings
from flyq.kafka.codec import decode, encode
from flyq.kafka.errors import Code
from flyq.kafka.handlers.produce import APIS, produce
from flyq.kafka.session import Call, Session
from flyq.kafka.tables import produce as t
from flyq.kafka.wire import Reader
from flyq.metadata.image.image import BrokerState, Endpoint, MetadataImage, PartitionState, TopicState
from flyq.model import errors as e
from flyq.model.acks import ACKS_ALL, ACKS_LEADER
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.model.request import Peer
from flyq.model.security import Acl, Operation, ResourceKind, SecurityView
from flyq.net.client_activity import ClientActivity, SharedState
from flyq.net.pending import PendingResult
from flyq.records.header import HEADER, TRANSACTIONAL, parse_header
from flyq.replica.core.outputs import WriteOutcome
from tests.support.kafka.batches import kafka_batch, sample

pytestmark = pytest.mark.interpreted  # the compiled handler would refuse a fake broker

ANN, ORDERS, LOG_START, OFFSET = "User:ann", 1, 3, 40
PLAIN = kafka_batch(sample(2))
RETRY = Code.NOT_ENOUGH_REPLICAS


def idempotent(sequence=0, **fields):
    return kafka_batch(sample(1), producer_id=7, producer_epoch=0, base_sequence=sequence, **fields)


def transactional(sequence=0):
    return idempotent(sequence, attributes=TRANSACTIONAL)


class FakeBroker:
    """Broker 1, with the topic `orders`, which broker 2 leads. Each write fails with `error`, if that is set."""

    broker_id, settings = 1, KafkaSettings()

    def __init__(self):
        topic = TopicState("orders", ORDERS, {}, (PartitionState(ORDERS, 0, (1, 2), (1, 2), (), 2, 5, 0),))
        brokers = {2: BrokerState(2, 1, b"", {"kafka": Endpoint("two", 9092)})}
        self.image = MetadataImage("c", brokers=brokers, topics_by_name={"orders": topic}, topics_by_id={ORDERS: topic})
        self.error = None
        self.submitted = None

    def allow_only(self, *rules):
        acls = sorted(Acl(ANN, Operation.WRITE, kind, name) for kind, name in rules)
        self.image = self.image.with_security(1, SecurityView(enabled=True, acls=tuple(acls), index=1))

    def topic_id(self, name):
        return ORDERS if name == "orders" else None

    def topic_name(self, topic_id):
        return "orders"

    def log_start_offset(self, topic_id, partition):
        return LOG_START

    def execute_writes(self, request):
        self.submitted = request
        for write in request.writes:
            write.served = SimpleNamespace(log_start_offset=LOG_START)
            write.complete(WriteOutcome(None, OFFSET, OFFSET + 2, error=self.error))
        request.submitted(Mock(error_for_client=lambda partition, error: error))


class Connection:
    def __init__(self):
        self.broker = FakeBroker()
        self.activity = ClientActivity((ANN, "client", "host", "kafka", "", ""), SharedState())
        self.session = Session(self.broker, Peer(principal=ANN, activity=self.activity))
        self.quota = None

    def request(self, *topics, version=11, **options):
        """Return the response, or None if there is none."""
        flexible = APIS[0].is_flexible(version)
        data = encode(t.ProduceRequest(topic_data=topics, **options), version, flexible)
        call = Call(self.session, version, flexible)
        call.quota = self.quota
        result = produce(call, Reader(memoryview(bytearray(data)), flexible))
        body = result.result_or_self() if isinstance(result, PendingResult) else result
        if body is None:
            return None
        response = decode(t.ProduceResponse, version, flexible, b"".join(body))
        assert encode(response, version, flexible) == b"".join(body)
        return response

    def send(self, batch=PLAIN, *, topic="orders", error=None, **options):
        """Return the result of one batch, for which the broker has `error`."""
        self.broker.error = error
        response = self.request(topic_with(batch, name=topic), **options)
        return response and response.responses[0].partition_responses[0]

    def code(self, *arguments, **options):
        return self.send(*arguments, **options).error_code

    @property
    def may_resume(self):
        """Whether the last batch was allowed to set its producer's first sequence number."""
        return self.broker.submitted.writes[0].resume


def topic_with(*batches, name="orders"):
    return t.ProduceTopic(name, [t.ProducePartition(number, batch) for number, batch in enumerate(batches)])


@pytest.fixture
def client():
    return Connection()


# -- what is submitted --------------------------------------------------------------------------------------------


def test_versions_with_older_batch_formats_are_refused(client):
    with pytest.raises(e.UnsupportedVersion):
        client.send(version=2)


@pytest.mark.parametrize(
    ("acks", "timeout_ms", "served"),
    [(-1, 500, (ACKS_ALL, 500)), (-1, -5, (ACKS_ALL, 0)), (1, 0, (ACKS_LEADER, 30_000)), (0, 0, (ACKS_LEADER, 30_000))],
)
def test_the_timeout_applies_only_to_acks_all(client, acks, timeout_ms, served):
    client.send(acks=acks, timeout_ms=timeout_ms)
    assert (client.broker.submitted.acks, client.broker.submitted.timeout_ms) == served


def test_an_idempotent_write_waits_for_all_in_sync_replicas(client):
    client.send(idempotent(), acks=1)
    assert client.broker.submitted.acks == ACKS_ALL


@pytest.mark.parametrize(
    ("batch", "version", "transaction"),
    [(transactional(), 11, (b"billing", False)), (transactional(), 12, (b"billing", True)), (PLAIN, 12, (None, False))],
    ids=["original", "kip-890", "outside"],
)
def test_only_a_transactional_batch_is_written_in_the_transaction(client, batch, version, transaction):
    assert client.code(batch, transactional_id="billing", version=version) == Code.NONE
    assert (client.broker.submitted.transactional_id, client.broker.submitted.add_partitions) == transaction


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"acks": 2}, Code.INVALID_REQUIRED_ACKS),
        ({"acks": -2}, Code.INVALID_REQUIRED_ACKS),
        ({"topic": "absent"}, Code.UNKNOWN_TOPIC_OR_PARTITION),
        ({"batch": PLAIN + PLAIN}, Code.INVALID_RECORD),
        ({"batch": transactional()}, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
        ({"batch": transactional() * 2, "transactional_id": "billing"}, Code.INVALID_RECORD),
    ],
)
def test_an_invalid_write_is_not_submitted(client, options, code):
    assert client.code(**options) == code
    assert client.broker.submitted.writes == []


def test_a_batch_that_was_reduced_to_its_header_is_too_large(client):
    header = HEADER.pack(*parse_header(PLAIN)._replace(batch_length=MAX_BATCH_BYTES))
    assert client.code(header) == Code.MESSAGE_TOO_LARGE


def test_a_refusal_does_not_reveal_whether_a_hidden_topic_exists(client):
    client.broker.allow_only()
    results = [client.send(PLAIN + PLAIN, topic=name) for name in ("orders", "absent")]
    results.append(client.send(error=e.NotAuthorized("User:ann may not write topic of id 1")))
    assert [(it.error_code, it.error_message) for it in results] == [(Code.TOPIC_AUTHORIZATION_FAILED, None)] * 3


@pytest.mark.parametrize(
    ("batch", "name", "code"),
    [
        (transactional(), "payroll", Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
        (transactional(), "billing", Code.TOPIC_AUTHORIZATION_FAILED),
        (PLAIN, "payroll", Code.TOPIC_AUTHORIZATION_FAILED),
    ],
    ids=["denied", "allowed", "unused"],
)
def test_a_denied_transactional_id_is_reported_before_the_topic(client, batch, name, code):
    client.broker.allow_only((ResourceKind.TRANSACTIONAL_ID, "billing"))
    assert client.code(batch, topic="absent", transactional_id=name) == code


# -- responses ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", range(3, 13))
@pytest.mark.parametrize("batch_counts", [[1], [2], [1, 1]], ids=str)
def test_each_write_gets_its_offset(client, version, batch_counts):
    response = client.request(*(topic_with(*[PLAIN] * count) for count in batch_counts), version=version)
    assert [len(topic.partition_responses) for topic in response.responses] == batch_counts
    results = [result for topic in response.responses for result in topic.partition_responses]
    log_start = LOG_START if version >= 5 else -1
    assert {(it.error_code, it.base_offset, it.log_start_offset) for it in results} == {(Code.NONE, OFFSET, log_start)}


async def test_a_successful_write_gets_its_throttle_time(client):
    client.quota = Mock(wait=lambda *_: 0.25)
    assert client.request(topic_with(PLAIN)).throttle_time_ms == 250


def test_a_client_whose_activity_is_not_tracked_can_write(client):
    client.session.peer.activity = None
    assert client.code() == Code.NONE


def test_a_successful_write_is_counted_for_its_client(client):
    client.send()
    assert (client.activity.writes[ORDERS].records, client.activity.writes[ORDERS].size) == (2, len(PLAIN))


@pytest.mark.parametrize(
    ("error", "version", "code"),
    [
        (e.NotAuthorized("no", {"kind": "transactional_id"}), 11, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
        (e.NotAuthorized("no", {"kind": "topic"}), 11, Code.TOPIC_AUTHORIZATION_FAILED),
        (e.InvalidTransactionState("no"), 10, Code.INVALID_TXN_STATE),
        (e.InvalidTransactionState("no"), 11, Code.TRANSACTION_ABORTABLE),
        (e.FencedProducer("no"), 11, Code.INVALID_PRODUCER_EPOCH),
        (e.FencedProducer("no", {"principal": ANN}), 11, Code.CLUSTER_AUTHORIZATION_FAILED),
        (e.InvalidBatch("no"), 11, Code.INVALID_RECORD),
        (e.InvalidBatch("no", {"timestamps": [0]}), 11, Code.INVALID_TIMESTAMP),
        (e.CorruptBatch("no"), 11, Code.INVALID_RECORD),
        (e.BrokerBusy("no"), 11, RETRY),
        (e.BrokerBusy("no", {"kind": "transactional_id", "principal": ANN, "timestamps": [0]}), 11, RETRY),
    ],
)
def test_errors_get_the_codes_that_kafka_clients_act_on(client, error, version, code):
    assert client.code(idempotent(), error=error, version=version) == code


def test_a_failure_has_the_details_that_its_code_calls_for(client):
    invalid = client.send(error=e.InvalidBatch("a bad record", {"record": 1}))
    assert (invalid.error_message, invalid.log_start_offset) == ("a bad record", LOG_START)
    assert [error.batch_index for error in invalid.record_errors] == [1]
    too_large = client.send(error=e.RecordTooLarge("a large record", {"record": 1}))
    assert (too_large.error_message, too_large.log_start_offset) == ("a large record", -1)
    assert not too_large.record_errors


@pytest.mark.parametrize(("version", "leader", "hosts"), [(9, -1, []), (10, 2, ["two"])])
def test_a_follower_names_the_leader_from_version_10_on(client, version, leader, hosts):
    client.broker.error = e.NotLeader("no")
    response = client.request(topic_with(PLAIN), version=version)
    assert response.responses[0].partition_responses[0].current_leader.leader_id == leader
    assert [node.host for node in response.node_endpoints] == hosts


def test_with_acks_0_a_failure_closes_the_connection_unless_the_batch_was_too_large(client):
    assert client.send(acks=0) is None
    assert client.send(acks=0, error=e.RecordTooLarge("large")) is None
    with pytest.raises(e.FlyqError, match="acks=0 failed"):
        client.send(acks=0, error=e.NotLeader("no"))


# -- the order of an idempotent producer's batches (P6) -----------------------------------------------------------


def test_an_unknown_producer_may_start_at_sequence_0(client):
    client.send(idempotent(0))
    assert client.may_resume


@pytest.mark.parametrize("error", [e.UnknownProducer("no"), e.OutOfOrderSequence("no", {"evicted": True})])
def test_an_unknown_producer_starts_elsewhere_only_with_the_retry_of_its_oldest_batch(client, error):
    for sequence in (5, 6):
        assert client.code(idempotent(sequence), error=error) == RETRY
        assert not client.may_resume
    client.send(idempotent(5))
    assert client.may_resume


def test_a_refusal_in_an_earlier_leader_epoch_does_not_let_a_batch_resume(client):
    client.send(idempotent(5), error=e.UnknownProducer("no"))
    topic = client.broker.image.topics_by_id[ORDERS]
    topic = replace(topic, partitions=(replace(topic.partitions[0], leader_epoch=6),))
    client.broker.image = MetadataImage("c", topics_by_id={ORDERS: topic})
    client.send(idempotent(5))
    assert not client.may_resume


@pytest.mark.parametrize("batch", [idempotent(0), PLAIN], ids=["may resume", "no producer"])
def test_a_batch_that_a_retry_would_not_help_gets_the_error_itself(client, batch):
    assert client.code(batch, error=e.UnknownProducer("no")) == Code.OUT_OF_ORDER_SEQUENCE_NUMBER


def test_with_kip_890_a_retry_gets_the_error_instead_of_resuming(client):
    options = {"transactional_id": "billing", "version": 12, "error": e.UnknownProducer("no")}
    assert client.code(transactional(5), **options) == RETRY
    assert client.code(transactional(5), **options) == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert not client.may_resume


@pytest.mark.parametrize(("batch", "version"), [(transactional(5), 11), (idempotent(5), 12)], ids=["original", "plain"])
def test_other_retries_resume(client, batch, version):
    client.send(batch, transactional_id="billing", version=version, error=e.UnknownProducer("no"))
    client.send(batch, transactional_id="billing", version=version)
    assert client.may_resume


def test_a_gap_is_fatal_only_for_the_oldest_unacknowledged_batch(client):
    gap = e.OutOfOrderSequence("no")
    client.send(idempotent(0))
    assert client.code(idempotent(2), error=gap) == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert client.code(idempotent(3), error=gap) == RETRY
    assert client.code(idempotent(4), error=e.NotLeader("no")) == Code.NOT_LEADER_OR_FOLLOWER


@pytest.mark.parametrize(
    ("batch", "error", "code"),
    [
        (transactional, e.RecordTooLarge("no"), Code.OUT_OF_ORDER_SEQUENCE_NUMBER),
        (transactional, e.BrokerBusy("no"), RETRY),
        (idempotent, e.RecordTooLarge("no"), RETRY),
    ],
)
def test_a_gap_that_no_retry_fills_aborts_a_transaction(client, batch, error, code):
    client.send(batch(0), transactional_id="billing", error=error)
    assert client.code(batch(1), transactional_id="billing", error=e.OutOfOrderSequence("no")) == code
