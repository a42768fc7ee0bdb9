"""A request for each API, and the permissions that it needs."""

from __future__ import annotations

from typing import NamedTuple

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
from flyq.model.security import Operation, ResourceKind
from flyq.protocol import apis
from flyq.protocol.apis import Api

OP, KIND = Operation, ResourceKind
ANN = "User:ann"
ORDERS, SECRETS, OFFSETS = 1, 2, 3
"""Topic ids; the last is `__consumer_offsets`."""
REF = m.PartitionRef(ORDERS, 0)
READ, WRITE, SEE = (
    (OP.READ, KIND.TOPIC, "orders"),
    (OP.WRITE, KIND.TOPIC, "orders"),
    (OP.DESCRIBE, KIND.TOPIC, "orders"),
)
ALTER = (OP.ALTER, KIND.TOPIC, "orders")
READ_GROUP, SEE_GROUP = (OP.READ, KIND.GROUP, "shop"), (OP.DESCRIBE, KIND.GROUP, "shop")
EVERYTHING = (OP.ALL, KIND.ALL, "*")
ALTER_GROUP = (OP.ALTER, KIND.GROUP, "shop")
WRITE_ID, SEE_ID = (OP.WRITE, KIND.TRANSACTIONAL_ID, "billing"), (OP.DESCRIBE, KIND.TRANSACTIONAL_ID, "billing")
COMMIT = o.OffsetCommitRequest(b"shop", b"m", 1, 1, [o.OffsetCommitPartition(ORDERS, 0, 5)])


class Case(NamedTuple):
    """A request of an API that is about the topic `orders` or the group `shop`, and the rules that it takes."""

    message: m.Message
    rules: tuple[tuple[Operation, ResourceKind, str], ...] = ()


def on_cluster(operation: Operation) -> tuple[tuple[Operation, ResourceKind, str], ...]:
    return ((operation, KIND.CLUSTER, "cluster"),)


CASES: dict[Api, Case] = {
    apis.CREATE_TOPICS: Case(m.CreateTopicsRequest([m.NewTopic("orders")]), ((OP.CREATE, KIND.TOPIC, "orders"),)),
    apis.DELETE_TOPICS: Case(m.DeleteTopicsRequest(["orders"]), ((OP.DELETE, KIND.TOPIC, "orders"),)),
    apis.ALTER_TOPICS: Case(
        m.AlterTopicsRequest([m.TopicAlteration("orders", {"retention.ms": "1"}, partitions=2)]),
        (ALTER, (OP.ALTER_CONFIGS, KIND.TOPIC, "orders")),
    ),
    apis.PRODUCE: Case(m.ProduceRequest([m.ProducePartition(ORDERS, 0)]), (WRITE,)),
    apis.FETCH: Case(m.FetchRequest([m.FetchPartition(ORDERS, 0)]), (READ,)),
    apis.LIST_OFFSETS: Case(m.ListOffsetsRequest([m.OffsetQuery(ORDERS, 0)]), (SEE,)),
    apis.DESCRIBE_LOGS: Case(m.DescribeLogsRequest(["orders"]), (SEE,)),
    apis.DELETE_RECORDS: Case(
        lm.DeleteRecordsRequest([lm.DeleteRecordsPartition(ORDERS, 0)]), ((OP.DELETE, KIND.TOPIC, "orders"),)
    ),
    apis.INIT_PRODUCER_ID: Case(p.InitProducerIdRequest(), (WRITE,)),
    apis.INIT_TRANSACTIONS: Case(t.InitTransactionsRequest(b"billing"), (WRITE_ID,)),
    apis.END_TRANSACTION: Case(
        t.EndTransactionRequest(b"billing", 7, 0, True, offsets=[COMMIT]), (WRITE_ID, READ_GROUP, READ)
    ),
    apis.SETTLE_DEAD_LETTERS: Case(
        dl.SettleDeadLettersRequest("orders", "discard", ["0:0"]),
        (
            READ,
            (OP.READ, KIND.GROUP, "flyq-dead-letters"),
            (OP.WRITE, KIND.TRANSACTIONAL_ID, "flyq-dead-letters.orders"),
        ),
    ),
    apis.DEAD_LETTER_HISTORY: Case(
        dl.DeadLetterHistoryRequest("orders"), (READ, (OP.DESCRIBE, KIND.GROUP, "flyq-dead-letters"))
    ),
    apis.DESCRIBE_TRANSACTIONS: Case(t.DescribeTransactionsRequest([b"billing"]), (SEE_ID,)),
    apis.ABORT_TRANSACTION: Case(t.AbortTransactionRequest(b"billing"), (WRITE_ID,)),
    apis.DESCRIBE_PRODUCERS: Case(t.DescribeProducersRequest([REF]), (READ,)),
    apis.DESCRIBE_CLUSTER: Case(c.DescribeClusterRequest(), on_cluster(OP.DESCRIBE)),
    apis.DESCRIBE_PARTITIONS: Case(c.DescribePartitionsRequest(["orders"]), (SEE,)),
    apis.SPREAD_COORDINATORS: Case(r.SpreadCoordinatorsRequest(), on_cluster(OP.ALTER)),
    apis.ALTER_REASSIGNMENTS: Case(r.AlterReassignmentsRequest([r.ReplicaTarget(ORDERS, 0)]), on_cluster(OP.ALTER)),
    apis.LIST_REASSIGNMENTS: Case(r.ListReassignmentsRequest(), on_cluster(OP.DESCRIBE)),
    apis.ELECT_LEADERS: Case(c.ElectLeadersRequest([c.Election(ORDERS, 0)]), on_cluster(OP.CLUSTER_ACTION)),
    apis.RECOVER_PARTITION: Case(c.RecoverPartitionRequest(ORDERS, 0), on_cluster(OP.CLUSTER_ACTION)),
    apis.VERIFY_REMOTE_LOG: Case(rm.VerifyRemoteLogRequest(ORDERS, 0), on_cluster(OP.DESCRIBE)),
    apis.GIVE_UP_REMOTE_STORE: Case(rm.GiveUpRemoteStoreRequest(), on_cluster(OP.CLUSTER_ACTION)),
    apis.ACKNOWLEDGE_LOSS: Case(c.AcknowledgeLossRequest(ORDERS, 0), on_cluster(OP.CLUSTER_ACTION)),
    apis.DESCRIBE_CONFIGS: Case(c.DescribeConfigsRequest(), on_cluster(OP.DESCRIBE_CONFIGS)),
    apis.ALTER_CONFIGS: Case(c.AlterConfigsRequest(), on_cluster(OP.ALTER_CONFIGS)),
    apis.DESCRIBE_CLIENT_PROBLEMS: Case(cl.ClientProblemsRequest(), on_cluster(OP.DESCRIBE)),
    apis.LIST_CLIENTS: Case(cl.ListClientsRequest(), on_cluster(OP.DESCRIBE)),
    apis.DESCRIBE_LOG_LEVEL: Case(ll.DescribeLogLevelRequest(), on_cluster(OP.DESCRIBE_CONFIGS)),
    apis.ALTER_LOG_LEVEL: Case(ll.AlterLogLevelRequest("info", validate_only=True), on_cluster(OP.ALTER_CONFIGS)),
    apis.DESCRIBE_RAFT: Case(c.DescribeRaftRequest(), on_cluster(OP.DESCRIBE)),
    apis.TRANSFER_RAFT: Case(c.TransferRaftRequest(), on_cluster(OP.CLUSTER_ACTION)),
    apis.EXPORT_METADATA: Case(bk.ExportMetadataRequest(), (EVERYTHING,)),
    apis.EXPORT_RECORDS: Case(bk.ExportRecordsRequest(ORDERS, 0), (EVERYTHING,)),
    apis.RESTORE_TOPIC: Case(bk.RestoreTopicRequest(m.NewTopic("orders"), "0" * 16), (EVERYTHING,)),
    apis.RESTORE_RECORDS: Case(bk.RestoreRecordsRequest(ORDERS, 0), (EVERYTHING,)),
    apis.RECORD_BACKUP: Case(bk.RecordBackupRequest("0" * 16), (EVERYTHING,)),
    apis.RESTORE_REVOCATIONS: Case(bk.RestoreRevocationsRequest(), (EVERYTHING,)),
    apis.DESCRIBE_MANAGED: Case(mg.DescribeManagedRequest(), (EVERYTHING,)),
    apis.ALTER_MANAGED: Case(mg.AlterManagedRequest(), (EVERYTHING,)),
    apis.REGISTER_SCHEMA: Case(rg.RegisterSchemaRequest("orders-value"), (WRITE,)),
    apis.ALTER_SCHEMAS: Case(
        rg.AlterSchemasRequest(rg.Alteration.DELETE, "orders-key"), ((OP.ALTER, KIND.TOPIC, "orders"),)
    ),
    apis.ALTER_STANDBY: Case(bk.AlterStandbyRequest(ORDERS, None), (EVERYTHING,)),
    apis.FREEZE_TOPIC: Case(bk.FreezeTopicRequest(ORDERS), (EVERYTHING,)),
    apis.ALTER_VOTERS: Case(c.AlterVotersRequest([1]), on_cluster(OP.CLUSTER_ACTION)),
    apis.ALTER_BROKER: Case(c.AlterBrokerRequest(4, "add"), on_cluster(OP.CLUSTER_ACTION)),
    apis.FIND_COORDINATOR: Case(o.FindCoordinatorRequest(b"shop"), (SEE_GROUP,)),
    apis.GROUP_HEARTBEAT: Case(g.GroupHeartbeatRequest(b"shop", b"m", 0, 1, topics=["orders"]), (READ_GROUP, READ)),
    apis.SHARE_HEARTBEAT: Case(sh.ShareHeartbeatRequest(b"shop", b"m", 0, 1, topics=["orders"]), (READ_GROUP, READ)),
    apis.CANCEL_JOB: Case(sh.CancelJobRequest(b"shop", [sh.JobRef(ORDERS, 0, 0)]), (ALTER_GROUP, READ)),
    apis.DESCRIBE_JOBS: Case(sh.DescribeJobsRequest(b"shop", [REF]), (SEE_GROUP, SEE)),
    apis.SHARE_FETCH: Case(sh.ShareFetchRequest(b"shop", b"m", [REF]), (READ_GROUP,)),
    apis.SHARE_ACKNOWLEDGE: Case(
        sh.ShareAcknowledgeRequest(b"shop", [sh.AcknowledgedPartition(ORDERS, 0, [])]), (READ_GROUP, READ)
    ),
    apis.OFFSET_COMMIT: Case(COMMIT, (READ_GROUP, READ)),
    apis.OFFSET_FETCH: Case(o.OffsetFetchRequest(b"shop"), (SEE_GROUP,)),
    apis.DESCRIBE_GROUPS: Case(o.DescribeGroupsRequest([b"shop"]), (SEE_GROUP,)),
    apis.DESCRIBE_DEPARTURES: Case(dp.DescribeDeparturesRequest([b"shop"]), (SEE_GROUP,)),
    apis.DELETE_OFFSETS: Case(
        kg.DeleteOffsetsRequest(b"shop", [kg.NamedOffset(topic="orders")]), ((OP.DELETE, KIND.GROUP, "shop"), READ)
    ),
    apis.DELETE_GROUPS: Case(o.DeleteGroupsRequest([b"shop"]), ((OP.DELETE, KIND.GROUP, "shop"),)),
    apis.REMOVE_MEMBERS: Case(o.RemoveMembersRequest(b"shop"), (ALTER_GROUP,)),
    apis.RESET_OFFSETS: Case(o.ResetOffsetsRequest(b"shop", [o.ResetPartition(ORDERS, 0, 1)]), (ALTER_GROUP, READ)),
    apis.PAUSE_GROUP: Case(pa.PauseGroupRequest(b"shop", "a test", {"orders": ()}), (ALTER_GROUP, READ)),
    apis.RESUME_GROUP: Case(pa.ResumeGroupRequest(b"shop", {"orders": ()}), (ALTER_GROUP, READ)),
    apis.ALTER_GROUP: Case(o.AlterGroupRequest(b"shop"), (ALTER_GROUP,)),
    apis.LOOKUP: Case(lk.LookupRequest([lk.LookupPartition(ORDERS, 0)], "key", b"x"), (READ,)),
    apis.DESCRIBE_INDEXES: Case(i.DescribeIndexesRequest([REF]), (SEE,)),
    apis.DESCRIBE_COMPACTION: Case(k.DescribeCompactionRequest(partitions=[REF]), (SEE,)),
    apis.RUN_COMPACTION: Case(k.RunCompactionRequest([REF]), (ALTER,)),
    apis.DESCRIBE_BROKER: Case(b.DescribeBrokerRequest(), on_cluster(OP.DESCRIBE)),
    apis.VERIFY_INDEXES: Case(i.VerifyIndexesRequest(ORDERS, 0), (SEE,)),
    apis.REBUILD_INDEXES: Case(i.RebuildIndexesRequest([REF]), (ALTER,)),
    apis.DESCRIBE_HISTORY: Case(h.DescribeHistoryRequest(), on_cluster(OP.DESCRIBE)),
    apis.ROTATE_PASSWORD: Case(s.RotatePasswordRequest("bob"), ((OP.ALTER, KIND.USER, "bob"),)),
    apis.ALTER_USERS: Case(
        s.AlterUsersRequest([s.UserChange(s.Change.DELETE, "bob")]), ((OP.DELETE, KIND.USER, "bob"),)
    ),
    apis.ALTER_TOKENS: Case(
        s.AlterTokensRequest([s.TokenChange(s.Change.DELETE, "bob", "0" * 16)]), ((OP.ALTER, KIND.USER, "bob"),)
    ),
    apis.DESCRIBE_ACLS: Case(s.DescribeAclsRequest(), on_cluster(OP.DESCRIBE)),
    apis.ALTER_ACLS: Case(s.AlterAclsRequest(enabled=False), on_cluster(OP.ALTER)),
    apis.CHECK_ACCESS: Case(s.CheckAccessRequest(ANN, OP.READ, KIND.TOPIC, "orders"), on_cluster(OP.DESCRIBE)),
    apis.DESCRIBE_QUOTAS: Case(s.DescribeQuotasRequest(), on_cluster(OP.DESCRIBE)),
    apis.ALTER_QUOTA: Case(s.AlterQuotaRequest("User:*"), on_cluster(OP.ALTER)),
}
