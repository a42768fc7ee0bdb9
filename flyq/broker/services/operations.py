"""Every service operation, declared once with its handler, permission, quota policy, audit policy and routing.

`quotas.RATES` is the usual quota policy: only the quotas on request and byte rates apply.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from operator import attrgetter
from typing import Any, Generic, NamedTuple, TypeVar, TypeVarTuple

from flyq.broker.services.admin import cluster, compaction, export, indexes, logs, managed, partitions, restore, topics
from flyq.broker.services.admin import groups as group_admin
from flyq.broker.services.admin.broker_configs import BrokerConfigHandlers
from flyq.broker.services.admin.brokers import alter_broker
from flyq.broker.services.admin.clients import describe_client_problems, list_clients
from flyq.broker.services.admin.cluster_controller import ClusterController
from flyq.broker.services.admin.history import HistorySource, describe_history
from flyq.broker.services.admin.log_level import alter_log_level, describe_log_level
from flyq.broker.services.admin.pauses import PauseHandlers
from flyq.broker.services.admin.reassignments import ReassignmentHandlers
from flyq.broker.services.admin.remote_store import give_up_remote_store, verify_remote_log
from flyq.broker.services.admin.replicas import ReplicaHandlers
from flyq.broker.services.admin.resource_configs import describe_resource_configs
from flyq.broker.services.admin.security import SecurityHandlers
from flyq.broker.services.admin.share_offsets import ShareOffsetHandlers
from flyq.broker.services.admin.transactions import TransactionAdminHandlers
from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.coordination import groups
from flyq.broker.services.coordination.kafka_groups import KafkaGroupHandlers
from flyq.broker.services.coordination.kafka_offsets import KafkaOffsetHandlers
from flyq.broker.services.coordination.transactions import TransactionHandlers
from flyq.broker.services.dead_letters.handlers import DeadLetterHandlers
from flyq.broker.services.fetch.handler import FetchHandler
from flyq.broker.services.metadata import describe_metadata, describe_topics
from flyq.broker.services.missing_topics import MissingTopicCheck
from flyq.broker.services.policies import audit, quotas
from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.broker.services.proposer import Proposer
from flyq.broker.services.queues.cancellation import describe_cancellations
from flyq.broker.services.queues.service import Queues
from flyq.broker.services.reads.list_offsets import list_offsets
from flyq.broker.services.reads.lookup import lookup
from flyq.broker.services.registry.handlers import SchemaRegistry
from flyq.broker.services.writes.produce import ProduceHandler
from flyq.broker.services.writes.producer_ids import ProducerIds, init_producer_id
from flyq.broker.transactions.manager import Transactions
from flyq.groups.state import GroupStateCache
from flyq.model.messages import backup as bk
from flyq.model.messages import broker as b
from flyq.model.messages import clients as cl
from flyq.model.messages import cluster as c
from flyq.model.messages import compaction as k
from flyq.model.messages import core as m
from flyq.model.messages import dead_letters as dl
from flyq.model.messages import departures as dp
from flyq.model.messages import group as g
from flyq.model.messages import history as h
from flyq.model.messages import index as i
from flyq.model.messages import kafka_admin as ka
from flyq.model.messages import kafka_cluster as kc
from flyq.model.messages import kafka_group as kg
from flyq.model.messages import log as lm
from flyq.model.messages import log_level as ll
from flyq.model.messages import lookup as lk
from flyq.model.messages import managed as mg
from flyq.model.messages import offset as o
from flyq.model.messages import pause as pa
from flyq.model.messages import producer as p
from flyq.model.messages import reassignment as r
from flyq.model.messages import registry as rg
from flyq.model.messages import remote as rm
from flyq.model.messages import security as s
from flyq.model.messages import share as sh
from flyq.model.messages import transaction as t
from flyq.model.request import ServiceHandler, ServiceRequest, ServiceResult
from flyq.model.security import Operation
from flyq.security.authz import permissions as acl

Q = TypeVar("Q", bound=m.Message)
R = TypeVar("R", bound=m.Message)
Ts = TypeVarTuple("Ts")


class Routing(Enum):
    """Which broker executes an operation, in a protocol that forwards requests."""

    LOCAL = auto()
    """The broker that received the request."""
    LEADER = auto()
    """The leader of each partition. The response has one result per partition in `partitions`."""
    NAMED_BROKER = auto()
    """The broker that the client names. Only for describe operations, because a forwarded request carries the
    principal but not the scope of its token."""


class Dependencies(NamedTuple):
    """The objects that handlers are built from. Each handler receives only those that it uses."""

    cluster: ClusterContext
    logs: LogContext
    groups: groups.GroupDirectory
    authorizer: RequestAuthorizer
    fetch: FetchHandler
    security: SecurityHandlers
    describe_broker: ServiceHandler[b.DescribeBrokerRequest, b.DescribeBrokerResponse] | None
    history: HistorySource | None
    producer_ids: ProducerIds
    transactions: Transactions
    transactional: TransactionHandlers
    queues: Queues
    produce: ProduceHandler
    registry: SchemaRegistry
    dead_letters: DeadLetterHandlers

    def new_controller(self) -> ClusterController:
        """Return a new helper that proposes cluster changes. Each helper has its own limit on proposals in flight."""
        return ClusterController(self.cluster, self.logs.partitions)


class ServiceOperation(NamedTuple, Generic[Q, R]):
    """An operation and its policies. `permission`, `quota` and `audit` have no defaults, so that none is forgotten.

    `name` is for metrics and the audit log. `handler` builds the handler, or returns None if this broker has none.
    """

    name: str
    request: type[Q]
    response: type[R]
    handler: Callable[[Dependencies], ServiceHandler[Q, R] | None]
    permission: acl.Permission
    quota: quotas.QuotaPolicy
    audit: audit.AuditPolicy
    routing: Routing = Routing.LOCAL


_TOPICS = attrgetter("topics")


def _bind(handler: Callable[[*Ts, ServiceRequest[Q]], ServiceResult[R]], *dependencies: *Ts) -> ServiceHandler[Q, R]:
    """Like `partial`, but the result keeps its request type, so that mypy can check it against the operation."""
    return partial(handler, *dependencies)  # type: ignore[call-arg]  # mypy cannot bind variadic parameters


def _topic_admin(d: Dependencies) -> topics.TopicHandlers:
    return topics.TopicHandlers(d.cluster, d.logs.partitions, d.logs.isolation, d.registry.check_topic_change)


def _transaction_admin(d: Dependencies) -> TransactionAdminHandlers:
    return TransactionAdminHandlers(d.cluster, d.transactional, d.authorizer, d.transactions.activity)


_DECLARED = (
    # Records
    ServiceOperation(
        "produce", m.ProduceRequest, m.ProduceResponse, lambda d: d.produce.produce,
        acl.PRODUCE, quotas.RATES, audit.DENIALS_ONLY, Routing.LEADER,
    ),
    ServiceOperation(
        "fetch", m.FetchRequest, m.FetchResponse, lambda d: d.fetch.fetch,
        acl.per_partition(Operation.READ, m.FetchResult), quotas.RATES, audit.DENIALS_ONLY, Routing.LEADER,
    ),
    ServiceOperation(
        "list_offsets", m.ListOffsetsRequest, m.ListOffsetsResponse, lambda d: _bind(list_offsets, d.logs),
        acl.per_partition(Operation.DESCRIBE, m.OffsetResult), quotas.RATES, audit.DENIALS_ONLY, Routing.LEADER,
    ),
    ServiceOperation(
        "lookup", lk.LookupRequest, lk.LookupResponse, lambda d: _bind(lookup, d.logs, d.fetch.converter),
        acl.per_partition(Operation.READ, lk.LookupResult), quotas.RATES, audit.DENIALS_ONLY, Routing.LEADER,
    ),
    ServiceOperation(
        "init_producer_id", p.InitProducerIdRequest, p.InitProducerIdResponse,
        lambda d: _bind(init_producer_id, d.cluster, d.producer_ids),
        acl.WRITE_ANY_TOPIC, quotas.PRODUCER_IDS, audit.DENIALS_ONLY,
    ),
    # Transactions
    ServiceOperation(
        "find_transaction_coordinator", t.FindTransactionCoordinatorRequest, o.FindCoordinatorResponse,
        lambda d: d.transactional.find_coordinator,
        acl.FIND_TRANSACTION_COORDINATOR, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "init_transactions", t.InitTransactionsRequest, t.TransactionResponse,
        lambda d: d.transactional.tracked(d.transactional.init),
        acl.INIT_TRANSACTIONS, quotas.TRANSACTIONAL_IDS, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "add_partitions_to_transaction", t.AddPartitionsToTransactionRequest, t.TransactionResponse,
        lambda d: d.transactional.tracked(d.transactional.add_partitions),
        acl.transactional(acl.on_all_partitions(Operation.WRITE)), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "add_group_to_transaction", t.AddGroupToTransactionRequest, t.TransactionResponse,
        lambda d: d.transactional.tracked(d.transactional.add_group),
        acl.transactional(acl.on_group(Operation.READ)), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "transaction_offsets", t.TransactionOffsetsRequest, kg.NamedOffsetsResponse,
        lambda d: d.transactional.tracked(d.transactional.add_offsets),
        acl.transactional(acl.named_offsets(Operation.READ, Operation.READ)), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "end_transaction", t.EndTransactionRequest, t.TransactionResponse,
        lambda d: d.transactional.tracked(d.transactional.end),
        acl.END_TRANSACTION, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_transactions", t.DescribeTransactionsRequest, t.DescribeTransactionsResponse,
        lambda d: _transaction_admin(d).describe,
        acl.DESCRIBE_TRANSACTIONS, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "abort_transaction", t.AbortTransactionRequest, t.TransactionResponse,
        lambda d: d.transactional.tracked(_transaction_admin(d).abort),
        acl.ABORT_TRANSACTION, quotas.RATES, audit.TRANSACTION,
    ),
    ServiceOperation(
        "describe_producers", t.DescribeProducersRequest, t.DescribeProducersResponse,
        lambda d: ReplicaHandlers(d.logs).leader_producers,
        acl.per_partition(Operation.READ, t.PartitionProducers), quotas.RATES, audit.DENIALS_ONLY, Routing.LEADER,
    ),
    # Topics
    ServiceOperation(
        "metadata", m.MetadataRequest, m.MetadataResponse,
        lambda d: MissingTopicCheck(d.cluster, _bind(describe_metadata, d.cluster), _TOPICS),
        acl.topic_listing(m.TopicInfo), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_topics", m.DescribeTopicsRequest, m.DescribeTopicsResponse,
        lambda d: MissingTopicCheck(d.cluster, _bind(describe_topics, d.cluster), _TOPICS),
        acl.topic_listing(m.TopicDescription), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "create_topics", m.CreateTopicsRequest, m.TopicsResponse,
        lambda d: _topic_admin(d).create,
        acl.CREATE_TOPICS, quotas.NEW_TOPICS, audit.TOPICS,
    ),
    ServiceOperation(
        "delete_topics", m.DeleteTopicsRequest, m.TopicsResponse,
        lambda d: _topic_admin(d).delete,
        acl.DELETE_TOPICS, quotas.RATES, audit.TOPICS,
    ),
    ServiceOperation(
        "alter_topics", m.AlterTopicsRequest, m.TopicsResponse,
        lambda d: _topic_admin(d).alter,
        acl.ALTER_TOPICS, quotas.ADDED_PARTITIONS, audit.TOPICS,
    ),
    # Logs
    ServiceOperation(
        "describe_logs", m.DescribeLogsRequest, m.DescribeLogsResponse,
        lambda d: MissingTopicCheck(d.cluster, _bind(logs.describe_logs, d.logs), _TOPICS),
        # The response field that `operator_field` names is emptied unless the client may describe the cluster.
        acl.PARTITION_LISTING._replace(operator_field="health"), quotas.RATES, audit.DENIALS_ONLY, Routing.LEADER,
    ),
    ServiceOperation(
        "delete_records", lm.DeleteRecordsRequest, lm.DeleteRecordsResponse,
        lambda d: _bind(logs.delete_records, d.logs, d.registry.check_topic_change),
        acl.per_partition(Operation.DELETE, lm.DeleteRecordsResult), quotas.RATES, audit.PARTITIONS, Routing.LEADER,
    ),
    ServiceOperation(
        "describe_compaction", k.DescribeCompactionRequest, k.DescribeCompactionResponse,
        lambda d: MissingTopicCheck(d.cluster, _bind(compaction.describe_compaction, d.logs), _TOPICS),
        acl.PARTITION_LISTING, quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "run_compaction", k.RunCompactionRequest, k.RunCompactionResponse,
        lambda d: _bind(compaction.run_compaction, d.logs),
        acl.per_partition(Operation.ALTER, k.CompactionAccepted), quotas.RATES, audit.PARTITIONS,
    ),
    ServiceOperation(
        "describe_indexes", i.DescribeIndexesRequest, i.DescribeIndexesResponse,
        lambda d: _bind(indexes.describe_indexes, d.logs),
        acl.on_all_partitions(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "verify_indexes", i.VerifyIndexesRequest, i.VerifyIndexesResponse,
        lambda d: _bind(indexes.verify_indexes, d.logs),
        acl.DESCRIBE_TOPIC, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "rebuild_indexes", i.RebuildIndexesRequest, i.RebuildIndexesResponse,
        lambda d: _bind(indexes.rebuild_indexes, d.logs),
        acl.per_partition(Operation.ALTER, i.RebuildResult), quotas.RATES, audit.PARTITIONS,
    ),
    # The remote store
    ServiceOperation(
        "verify_remote_log", rm.VerifyRemoteLogRequest, rm.VerifyRemoteLogResponse,
        lambda d: _bind(verify_remote_log, d.logs),
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "give_up_remote_store", rm.GiveUpRemoteStoreRequest, rm.GiveUpRemoteStoreResponse,
        lambda d: _bind(give_up_remote_store, d.cluster),
        acl.on_cluster(Operation.CLUSTER_ACTION), quotas.RATES, audit.REMOTE_STORE,
    ),
    # Cluster
    ServiceOperation(
        "describe_cluster", c.DescribeClusterRequest, c.DescribeClusterResponse,
        lambda d: _bind(cluster.describe_cluster, d.cluster, cluster.CountCache()),
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "describe_partitions", c.DescribePartitionsRequest, c.DescribePartitionsResponse,
        lambda d: MissingTopicCheck(d.cluster, _bind(partitions.describe_partitions, d.logs), _TOPICS),
        acl.PARTITION_LISTING, quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "elect_leaders", c.ElectLeadersRequest, c.ElectLeadersResponse,
        lambda d: _bind(partitions.elect_leaders, d.new_controller()),
        acl.on_cluster(Operation.CLUSTER_ACTION), quotas.RATES, audit.PARTITIONS,
    ),
    ServiceOperation(
        "recover_partition", c.RecoverPartitionRequest, c.RecoverPartitionResponse,
        lambda d: _bind(partitions.recover_partition, d.new_controller()),
        acl.on_cluster(Operation.CLUSTER_ACTION), quotas.RATES, audit.RECOVERY,
    ),
    ServiceOperation(
        "acknowledge_loss", c.AcknowledgeLossRequest, c.AcknowledgeLossResponse,
        lambda d: _bind(partitions.acknowledge_loss, d.new_controller()),
        acl.on_cluster(Operation.CLUSTER_ACTION), quotas.RATES, audit.ACKNOWLEDGE_DATA_LOSS,
    ),
    ServiceOperation(
        "alter_reassignments", r.AlterReassignmentsRequest, r.AlterReassignmentsResponse,
        lambda d: ReassignmentHandlers(d.cluster).alter,
        acl.on_cluster(Operation.ALTER), quotas.RATES, audit.REASSIGNMENTS,
    ),
    ServiceOperation(
        "spread_coordinators", r.SpreadCoordinatorsRequest, r.SpreadCoordinatorsResponse,
        lambda d: ReassignmentHandlers(d.cluster).spread_coordinators,
        acl.on_cluster(Operation.ALTER), quotas.RATES, audit.NAME_ONLY,
    ),
    ServiceOperation(
        "list_reassignments", r.ListReassignmentsRequest, r.ListReassignmentsResponse,
        lambda d: ReassignmentHandlers(d.cluster).describe,
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_configs", c.DescribeConfigsRequest, c.DescribeConfigsResponse,
        lambda d: _bind(cluster.describe_configs, d.cluster),
        acl.on_cluster(Operation.DESCRIBE_CONFIGS), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_configs", c.AlterConfigsRequest, c.AlterConfigsResponse,
        lambda d: _bind(cluster.alter_configs, d.new_controller(), d.logs.isolation, d.cluster.broker_id),
        acl.on_cluster(Operation.ALTER_CONFIGS), quotas.RATES, audit.CONFIGS,
    ),
    ServiceOperation(
        "describe_raft", c.DescribeRaftRequest, c.DescribeRaftResponse,
        lambda d: _bind(cluster.describe_raft, d.cluster),
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "alter_broker", c.AlterBrokerRequest, c.AlterBrokerResponse,
        lambda d: _bind(alter_broker, d.cluster, Proposer(d.cluster)),
        acl.on_cluster(Operation.CLUSTER_ACTION), quotas.RATES, audit.BROKER,
    ),
    ServiceOperation(
        "alter_voters", c.AlterVotersRequest, c.AlterVotersResponse,
        lambda d: _bind(cluster.alter_voters, d.cluster),
        acl.on_cluster(Operation.CLUSTER_ACTION), quotas.RATES, audit.VOTERS,
    ),
    ServiceOperation(
        "transfer_raft", c.TransferRaftRequest, c.TransferRaftResponse,
        lambda d: _bind(cluster.transfer_raft, d.cluster),
        acl.on_cluster(Operation.CLUSTER_ACTION), quotas.RATES, audit.NAME_ONLY,
    ),
    ServiceOperation(
        "describe_broker", b.DescribeBrokerRequest, b.DescribeBrokerResponse, lambda d: d.describe_broker,
        acl.on_cluster(Operation.DESCRIBE, configs_flag="setting_values"), quotas.RATES, audit.DENIALS_ONLY,
        Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "describe_history", h.DescribeHistoryRequest, h.DescribeHistoryResponse,
        lambda d: None if d.history is None else _bind(describe_history, d.history, d.authorizer),
        acl.on_history(), quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "describe_client_problems", cl.ClientProblemsRequest, cl.ClientProblemsResponse,
        lambda d: _bind(describe_client_problems, d.cluster, d.authorizer),
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "list_clients", cl.ListClientsRequest, cl.ListClientsResponse,
        lambda d: MissingTopicCheck(
            d.cluster, _bind(list_clients, d.cluster, d.authorizer), lambda it: [it.topic] if it.topic else None
        ),
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "describe_log_level", ll.DescribeLogLevelRequest, ll.DescribeLogLevelResponse, lambda d: describe_log_level,
        acl.on_cluster(Operation.DESCRIBE_CONFIGS), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_log_level", ll.AlterLogLevelRequest, ll.AlterLogLevelResponse, lambda d: alter_log_level,
        acl.on_cluster(Operation.ALTER_CONFIGS), quotas.RATES, audit.LOG_LEVEL,
    ),
    # Backups
    ServiceOperation(
        "export_metadata", bk.ExportMetadataRequest, bk.ExportMetadataResponse,
        lambda d: export.MetadataExport(d.cluster).page,
        acl.SUPERUSER, quotas.RATES, audit.NAME_ONLY,
    ),
    ServiceOperation(
        "export_records", bk.ExportRecordsRequest, bk.ExportRecordsResponse,
        lambda d: _bind(export.export_records, d.logs),
        acl.EXPORT_RECORDS, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "restore_topic", bk.RestoreTopicRequest, bk.RestoreTopicResponse,
        lambda d: restore.RestoreHandlers(d.cluster, d.logs).topic,
        acl.SUPERUSER, quotas.RATES, audit.RESTORE,
    ),
    ServiceOperation(
        "restore_records", bk.RestoreRecordsRequest, bk.RestoreRecordsResponse,
        lambda d: restore.RestoreHandlers(d.cluster, d.logs).records,
        acl.SUPERUSER, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "record_backup", bk.RecordBackupRequest, bk.RecordBackupResponse,
        lambda d: _bind(export.record_backup, d.cluster),
        acl.SUPERUSER, quotas.RATES, audit.RECORD_BACKUP,
    ),
    ServiceOperation(
        "freeze_topic", bk.FreezeTopicRequest, bk.FreezeTopicResponse,
        lambda d: restore.RestoreHandlers(d.cluster, d.logs).freeze,
        acl.SUPERUSER, quotas.RATES, audit.FREEZE,
    ),
    ServiceOperation(
        "alter_standby", bk.AlterStandbyRequest, bk.AlterStandbyResponse,
        lambda d: restore.RestoreHandlers(d.cluster, d.logs).alter_standby,
        acl.SUPERUSER, quotas.RATES, audit.STANDBY,
    ),
    # The record of `flyq admin apply`
    ServiceOperation(
        "describe_managed", mg.DescribeManagedRequest, mg.DescribeManagedResponse,
        lambda d: _bind(managed.describe_managed, d.cluster),
        acl.SUPERUSER, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_managed", mg.AlterManagedRequest, mg.AlterManagedResponse,
        lambda d: _bind(managed.alter_managed, d.cluster),
        acl.SUPERUSER, quotas.RATES, audit.MANAGED,
    ),
    # The schema registry. Its handlers reach the leader of `_schemas` themselves.
    ServiceOperation(
        "describe_schemas", rg.DescribeSchemasRequest, rg.SchemasResponse, lambda d: d.registry.describe,
        acl.FILTERED_BY_HANDLER, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "register_schema", rg.RegisterSchemaRequest, rg.SchemasResponse, lambda d: d.registry.register,
        acl.on_subject(Operation.WRITE), quotas.RATES, audit.SUBJECT,
    ),
    ServiceOperation(
        "alter_schemas", rg.AlterSchemasRequest, rg.SchemasResponse, lambda d: d.registry.alter,
        acl.on_subject(Operation.ALTER), quotas.RATES, audit.SCHEMAS,
    ),
    # Dead letters. Their handlers read and write as the client, which needs the permissions for that too.
    ServiceOperation(
        "settle_dead_letters", dl.SettleDeadLettersRequest, dl.Settlement, lambda d: d.dead_letters.settle,
        acl.SETTLE_DEAD_LETTERS, quotas.RATES, audit.DEAD_LETTERS,
    ),
    ServiceOperation(
        "dead_letter_history", dl.DeadLetterHistoryRequest, dl.DeadLetterHistoryResponse,
        lambda d: d.dead_letters.history,
        acl.READ_DEAD_LETTERS, quotas.RATES, audit.DENIALS_ONLY,
    ),
    # Consumer groups
    ServiceOperation(
        "find_coordinator", o.FindCoordinatorRequest, o.FindCoordinatorResponse,
        lambda d: groups.GroupHandlers(d.cluster, d.groups, d.authorizer).find_coordinator,
        acl.on_group(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "group_heartbeat", g.GroupHeartbeatRequest, g.GroupHeartbeatResponse,
        lambda d: groups.GroupHandlers(d.cluster, d.groups, d.authorizer).heartbeat,
        acl.GROUP_MEMBER, quotas.MEMBERSHIP, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "offset_commit", o.OffsetCommitRequest, o.OffsetCommitResponse,
        lambda d: groups.GroupHandlers(d.cluster, d.groups, d.authorizer).commit,
        acl.COMMIT_OFFSETS, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "offset_fetch", o.OffsetFetchRequest, o.OffsetFetchResponse,
        lambda d: _bind(groups.fetch_offsets, d.cluster, d.transactions.changes),
        acl.on_group(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "remove_members", o.RemoveMembersRequest, o.RemoveMembersResponse,
        lambda d: groups.GroupHandlers(d.cluster, d.groups, d.authorizer).remove_members,
        acl.on_group(Operation.ALTER), quotas.RATES, audit.GROUP,
    ),
    ServiceOperation(
        "list_groups", o.ListGroupsRequest, o.ListGroupsResponse,
        lambda d: _bind(group_admin.list_groups, d.cluster, d.groups, d.authorizer.can_describe, GroupStateCache()),
        acl.FILTERED_BY_HANDLER, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_groups", o.DescribeGroupsRequest, o.DescribeGroupsResponse,
        lambda d: _bind(group_admin.describe_groups, d.cluster),
        acl.per_group(Operation.DESCRIBE, o.GroupInfo), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_departures", dp.DescribeDeparturesRequest, dp.DescribeDeparturesResponse,
        lambda d: _bind(group_admin.describe_departures, d.groups),
        acl.per_group(Operation.DESCRIBE, dp.GroupDepartures), quotas.RATES, audit.DENIALS_ONLY, Routing.NAMED_BROKER,
    ),
    ServiceOperation(
        "delete_groups", o.DeleteGroupsRequest, o.GroupResults,
        lambda d: group_admin.GroupAdminHandlers(d.cluster, d.groups).delete,
        acl.per_group(Operation.DELETE, o.GroupResult), quotas.RATES, audit.GROUPS,
    ),
    ServiceOperation(
        "reset_offsets", o.ResetOffsetsRequest, o.ResetOffsetsResponse,
        lambda d: group_admin.GroupAdminHandlers(d.cluster, d.groups).reset_offsets,
        acl.RESET_OFFSETS, quotas.RATES, audit.RESET,
    ),
    ServiceOperation(
        "pause_group", pa.PauseGroupRequest, pa.PauseGroupResponse, lambda d: PauseHandlers(d.cluster, d.groups).pause,
        acl.PAUSE_GROUP, quotas.RATES, audit.PAUSE,
    ),
    ServiceOperation(
        "resume_group", pa.ResumeGroupRequest, pa.ResumeGroupResponse,
        lambda d: PauseHandlers(d.cluster, d.groups).resume,
        acl.PAUSE_GROUP, quotas.RATES, audit.PAUSE,
    ),
    ServiceOperation(
        "alter_group", o.AlterGroupRequest, o.GroupResult,
        lambda d: group_admin.GroupAdminHandlers(d.cluster, d.groups).alter,
        acl.ALTER_GROUP, quotas.RATES, audit.GROUP,
    ),
    # Share groups. The fetch handler authorizes topics itself, because its response omits most partitions.
    ServiceOperation(
        "share_heartbeat", sh.ShareHeartbeatRequest, g.GroupHeartbeatResponse,
        lambda d: groups.GroupHandlers(d.cluster, d.groups, d.authorizer).share_heartbeat,
        acl.GROUP_MEMBER, quotas.MEMBERSHIP, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "share_fetch", sh.ShareFetchRequest, sh.ShareFetchResponse, lambda d: d.queues.fetch,
        acl.on_group(Operation.READ), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "share_acknowledge", sh.ShareAcknowledgeRequest, sh.ShareAcknowledgeResponse,
        lambda d: d.queues.acknowledge,
        acl.SHARE_ACKNOWLEDGE, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_jobs", sh.DescribeJobsRequest, sh.DescribeJobsResponse, lambda d: d.queues.describe_jobs,
        acl.DESCRIBE_JOBS, quotas.RATES, audit.DENIALS_ONLY, Routing.LEADER,
    ),
    ServiceOperation(
        "cancel_job", sh.CancelJobRequest, sh.CancelJobResponse, lambda d: _bind(d.queues.cancel_job, d.fetch.fetch),
        acl.CANCEL_JOB, quotas.RATES, audit.CANCEL_JOB, Routing.LEADER,
    ),
    ServiceOperation(
        "describe_cancellations", sh.DescribeCancellationsRequest, sh.DescribeCancellationsResponse,
        lambda d: _bind(describe_cancellations, d.cluster, d.authorizer),
        acl.FILTERED_BY_HANDLER, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "kafka_share_heartbeat", sh.KafkaShareHeartbeatRequest, g.GroupHeartbeatResponse,
        lambda d: KafkaGroupHandlers(d.cluster, d.groups, d.authorizer).consumer_heartbeat,
        acl.on_group(Operation.READ), quotas.MEMBERSHIP, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "kafka_share_fetch", sh.KafkaShareFetchRequest, sh.ShareFetchResponse, lambda d: d.queues.fetch,
        acl.on_group(Operation.READ), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "kafka_share_acknowledge", sh.KafkaShareAcknowledgeRequest, sh.ShareAcknowledgeResponse,
        lambda d: d.queues.acknowledge,
        acl.SHARE_ACKNOWLEDGE, quotas.RATES, audit.DENIALS_ONLY,
    ),
    # Groups of Kafka clients
    ServiceOperation(
        "join_group", kg.JoinGroupRequest, kg.JoinGroupResponse,
        lambda d: KafkaGroupHandlers(d.cluster, d.groups, d.authorizer).join,
        acl.on_group(Operation.READ), quotas.MEMBERSHIP, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "sync_group", kg.SyncGroupRequest, kg.SyncGroupResponse,
        lambda d: KafkaGroupHandlers(d.cluster, d.groups, d.authorizer).sync,
        acl.on_group(Operation.READ), quotas.MEMBERSHIP, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "classic_heartbeat", kg.ClassicHeartbeatRequest, m.Result,
        lambda d: KafkaGroupHandlers(d.cluster, d.groups, d.authorizer).classic_heartbeat,
        acl.on_group(Operation.READ), quotas.MEMBERSHIP, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "leave_group", kg.LeaveGroupRequest, kg.LeaveGroupResponse,
        lambda d: KafkaGroupHandlers(d.cluster, d.groups, d.authorizer).leave,
        acl.on_group(Operation.READ), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "evict_members", kg.EvictMembersRequest, kg.LeaveGroupResponse,
        lambda d: KafkaGroupHandlers(d.cluster, d.groups, d.authorizer).leave,
        acl.on_group(Operation.READ), quotas.RATES, audit.EVICTED_MEMBERS,
    ),
    ServiceOperation(
        "consumer_heartbeat", kg.ConsumerHeartbeatRequest, g.GroupHeartbeatResponse,
        lambda d: KafkaGroupHandlers(d.cluster, d.groups, d.authorizer).consumer_heartbeat,
        acl.on_group(Operation.READ), quotas.MEMBERSHIP, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "kafka_offset_commit", kg.KafkaCommitRequest, kg.NamedOffsetsResponse,
        lambda d: KafkaOffsetHandlers(d.cluster, d.groups, d.authorizer).commit,
        acl.COMMIT_NAMED_OFFSETS, quotas.RATES, audit.KAFKA_COMMIT,
    ),
    ServiceOperation(
        "kafka_offset_fetch", kg.KafkaOffsetsRequest, kg.NamedOffsetsResponse,
        lambda d: KafkaOffsetHandlers(d.cluster, d.groups, d.authorizer).fetch,
        acl.named_offsets(Operation.DESCRIBE, Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "delete_offsets", kg.DeleteOffsetsRequest, kg.NamedOffsetsResponse,
        lambda d: KafkaOffsetHandlers(d.cluster, d.groups, d.authorizer).delete,
        acl.named_offsets(Operation.DELETE, Operation.READ), quotas.RATES, audit.DELETED_OFFSETS,
    ),
    # Administration by Kafka clients
    ServiceOperation(
        "alter_share_offsets", kg.AlterShareOffsetsRequest, kg.NamedOffsetsResponse,
        lambda d: ShareOffsetHandlers(d.cluster, d.groups).alter,
        acl.named_offsets(Operation.READ, Operation.READ), quotas.RATES, audit.NEW_OFFSETS,
    ),
    ServiceOperation(
        "delete_share_offsets", kg.DeleteShareOffsetsRequest, kg.NamedOffsetsResponse,
        lambda d: ShareOffsetHandlers(d.cluster, d.groups).delete,
        acl.named_offsets(Operation.DELETE, Operation.READ), quotas.RATES, audit.DELETED_SHARE_OFFSETS,
    ),
    ServiceOperation(
        "alter_broker_configs", kc.AlterBrokerConfigsRequest, m.Result, lambda d: BrokerConfigHandlers(d.cluster).alter,
        acl.on_cluster(Operation.ALTER_CONFIGS), quotas.RATES, audit.BROKER_CONFIGS,
    ),
    ServiceOperation(
        "list_config_resources", kc.ListConfigResourcesRequest, kc.ListConfigResourcesResponse,
        lambda d: BrokerConfigHandlers(d.cluster).list_resources,
        acl.on_cluster(Operation.DESCRIBE_CONFIGS), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_quorum", kc.DescribeQuorumRequest, kc.DescribeQuorumResponse,
        lambda d: _bind(cluster.describe_quorum, d.cluster),
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "kafka_describe_producers", kc.DescribeProducersRequest, kc.DescribeProducersResponse,
        lambda d: ReplicaHandlers(d.logs).producers,
        acl.DESCRIBE_PRODUCERS, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_replica_log_dirs", kc.CheckReplicasRequest, kc.CheckReplicasResponse,
        lambda d: ReplicaHandlers(d.logs).check,
        acl.on_cluster(Operation.ALTER), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_resource_configs", ka.DescribeResourceConfigsRequest, ka.DescribeResourceConfigsResponse,
        lambda d: _bind(describe_resource_configs, d.cluster, Proposer(d.cluster)),
        acl.DESCRIBE_RESOURCE_CONFIGS, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_group_configs", ka.AlterGroupConfigsRequest, o.GroupResult,
        lambda d: group_admin.GroupAdminHandlers(d.cluster, d.groups).alter,
        acl.on_group(Operation.ALTER_CONFIGS), quotas.RATES, audit.GROUP,
    ),
    ServiceOperation(
        "kafka_elect_leaders", ka.KafkaElectLeadersRequest, c.ElectLeadersResponse,
        lambda d: _bind(partitions.elect_leaders, d.new_controller()),
        acl.on_cluster(Operation.ALTER), quotas.RATES, audit.PARTITIONS,
    ),
    ServiceOperation(
        "describe_client_quotas", ka.DescribeClientQuotasRequest, s.DescribeQuotasResponse,
        lambda d: d.security.describe_quotas,
        acl.on_cluster(Operation.DESCRIBE_CONFIGS), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_client_quota", ka.AlterClientQuotaRequest, s.AlterQuotaResponse, lambda d: d.security.alter_quota,
        acl.on_cluster(Operation.ALTER_CONFIGS), quotas.RATES, audit.QUOTA,
    ),
    # Access control
    ServiceOperation(
        "describe_users", s.DescribeUsersRequest, s.DescribeUsersResponse, lambda d: d.security.describe_users,
        acl.FILTERED_BY_HANDLER, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_users", s.AlterUsersRequest, s.AlterUsersResponse, lambda d: d.security.alter_users,
        acl.ALTER_USERS, quotas.RATES, audit.USERS,
    ),
    ServiceOperation(
        "rotate_password", s.RotatePasswordRequest, s.RotatePasswordResponse, lambda d: d.security.rotate_password,
        acl.ROTATE_PASSWORD, quotas.RATES, audit.PASSWORD_ROTATION,
    ),
    ServiceOperation(
        "restore_revocations", bk.RestoreRevocationsRequest, bk.RestoreRevocationsResponse,
        lambda d: d.security.restore_revocations,
        acl.SUPERUSER, quotas.RATES, audit.REVOCATIONS,
    ),
    ServiceOperation(
        "describe_tokens", s.DescribeTokensRequest, s.DescribeTokensResponse, lambda d: d.security.describe_tokens,
        acl.FILTERED_BY_HANDLER, quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_tokens", s.AlterTokensRequest, s.AlterTokensResponse, lambda d: d.security.alter_tokens,
        acl.ALTER_TOKENS, quotas.RATES, audit.TOKENS,
    ),
    ServiceOperation(
        "describe_acls", s.DescribeAclsRequest, s.DescribeAclsResponse, lambda d: d.security.describe_acls,
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_acls", s.AlterAclsRequest, s.AlterAclsResponse, lambda d: d.security.alter_acls,
        acl.on_cluster(Operation.ALTER), quotas.RATES, audit.ACLS,
    ),
    ServiceOperation(
        "check_access", s.CheckAccessRequest, s.CheckAccessResponse, lambda d: d.security.check_access,
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "describe_quotas", s.DescribeQuotasRequest, s.DescribeQuotasResponse, lambda d: d.security.describe_quotas,
        acl.on_cluster(Operation.DESCRIBE), quotas.RATES, audit.DENIALS_ONLY,
    ),
    ServiceOperation(
        "alter_quota", s.AlterQuotaRequest, s.AlterQuotaResponse, lambda d: d.security.alter_quota,
        acl.on_cluster(Operation.ALTER), quotas.RATES, audit.QUOTA,
    ),
)  # fmt: skip

OPERATIONS: dict[type[m.Message], ServiceOperation[Any, Any]] = {
    operation.request: operation for operation in _DECLARED
}
"""All operations, by request type."""
