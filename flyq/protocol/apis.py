"""The key, name, versions and messages of each API of FlyQ's native protocol. An API key is never reused."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from flyq.model.errors import UnknownApi, UnsupportedVersion
from flyq.model.messages import authenticate as a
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

if TYPE_CHECKING:  # type variables have defaults only from Python 3.13
    import typing_extensions

    Q = typing_extensions.TypeVar("Q", bound=m.Message, default=Any)
    R = typing_extensions.TypeVar("R", bound=m.Message, default=Any)
else:
    Q, R = TypeVar("Q"), TypeVar("R")


class Api(NamedTuple, Generic[Q, R]):
    """An API and the inclusive range of versions that this release supports."""

    key: int
    name: str
    request: type[Q]
    response: type[R]
    min_version: int = 1
    max_version: int = 1


APIS: dict[int, Api] = {}
SHARED_LOOKUP = 2
"""The version from which a lookup may name several partitions."""


def _register(key: int, name: str, request: type[Q], response: type[R], max_version: int = 1) -> Api[Q, R]:
    assert key not in APIS, f"API key {key} is already in use"
    api = APIS[key] = Api(key, name, request, response, 1, max_version)
    return api


API_VERSIONS = _register(0, "api_versions", m.ApiVersionsRequest, m.ApiVersionsResponse)
METADATA = _register(1, "metadata", m.MetadataRequest, m.MetadataResponse)
CREATE_TOPICS = _register(2, "create_topics", m.CreateTopicsRequest, m.TopicsResponse)
DELETE_TOPICS = _register(3, "delete_topics", m.DeleteTopicsRequest, m.TopicsResponse)
ALTER_TOPICS = _register(4, "alter_topics", m.AlterTopicsRequest, m.TopicsResponse)
DESCRIBE_TOPICS = _register(5, "describe_topics", m.DescribeTopicsRequest, m.DescribeTopicsResponse)
PRODUCE = _register(6, "produce", m.ProduceRequest, m.ProduceResponse)
FETCH = _register(7, "fetch", m.FetchRequest, m.FetchResponse)
LIST_OFFSETS = _register(8, "list_offsets", m.ListOffsetsRequest, m.ListOffsetsResponse)
DESCRIBE_LOGS = _register(9, "describe_logs", m.DescribeLogsRequest, m.DescribeLogsResponse)
DELETE_RECORDS = _register(10, "delete_records", lm.DeleteRecordsRequest, lm.DeleteRecordsResponse)
INIT_PRODUCER_ID = _register(11, "init_producer_id", p.InitProducerIdRequest, p.InitProducerIdResponse)
DESCRIBE_CLUSTER = _register(12, "describe_cluster", c.DescribeClusterRequest, c.DescribeClusterResponse)
DESCRIBE_PARTITIONS = _register(13, "describe_partitions", c.DescribePartitionsRequest, c.DescribePartitionsResponse)
ELECT_LEADERS = _register(14, "elect_leaders", c.ElectLeadersRequest, c.ElectLeadersResponse)
RECOVER_PARTITION = _register(15, "recover_partition", c.RecoverPartitionRequest, c.RecoverPartitionResponse)
DESCRIBE_CONFIGS = _register(16, "describe_configs", c.DescribeConfigsRequest, c.DescribeConfigsResponse)
ALTER_CONFIGS = _register(17, "alter_configs", c.AlterConfigsRequest, c.AlterConfigsResponse)
DESCRIBE_RAFT = _register(18, "describe_raft", c.DescribeRaftRequest, c.DescribeRaftResponse)
TRANSFER_RAFT = _register(19, "transfer_raft", c.TransferRaftRequest, c.TransferRaftResponse)
FIND_COORDINATOR = _register(20, "find_coordinator", o.FindCoordinatorRequest, o.FindCoordinatorResponse)
GROUP_HEARTBEAT = _register(21, "group_heartbeat", g.GroupHeartbeatRequest, g.GroupHeartbeatResponse)
OFFSET_COMMIT = _register(22, "offset_commit", o.OffsetCommitRequest, o.OffsetCommitResponse)
OFFSET_FETCH = _register(23, "offset_fetch", o.OffsetFetchRequest, o.OffsetFetchResponse)
LIST_GROUPS = _register(24, "list_groups", o.ListGroupsRequest, o.ListGroupsResponse)
DESCRIBE_GROUPS = _register(25, "describe_groups", o.DescribeGroupsRequest, o.DescribeGroupsResponse)
DELETE_GROUPS = _register(26, "delete_groups", o.DeleteGroupsRequest, o.GroupResults)
REMOVE_MEMBERS = _register(27, "remove_members", o.RemoveMembersRequest, o.RemoveMembersResponse)
RESET_OFFSETS = _register(28, "reset_offsets", o.ResetOffsetsRequest, o.ResetOffsetsResponse)
ALTER_GROUP = _register(29, "alter_group", o.AlterGroupRequest, o.GroupResult)
LOOKUP = _register(30, "lookup", lk.LookupRequest, lk.LookupResponse, SHARED_LOOKUP)
DESCRIBE_COMPACTION = _register(32, "describe_compaction", k.DescribeCompactionRequest, k.DescribeCompactionResponse)
RUN_COMPACTION = _register(33, "run_compaction", k.RunCompactionRequest, k.RunCompactionResponse)
DESCRIBE_BROKER = _register(34, "describe_broker", b.DescribeBrokerRequest, b.DescribeBrokerResponse)
DESCRIBE_INDEXES = _register(31, "describe_indexes", i.DescribeIndexesRequest, i.DescribeIndexesResponse)
VERIFY_INDEXES = _register(35, "verify_indexes", i.VerifyIndexesRequest, i.VerifyIndexesResponse)
REBUILD_INDEXES = _register(36, "rebuild_indexes", i.RebuildIndexesRequest, i.RebuildIndexesResponse)
AUTHENTICATE = _register(39, "authenticate", a.AuthenticateRequest, a.AuthenticateResponse)
DESCRIBE_HISTORY = _register(40, "describe_history", h.DescribeHistoryRequest, h.DescribeHistoryResponse)
DESCRIBE_USERS = _register(49, "describe_users", s.DescribeUsersRequest, s.DescribeUsersResponse)
ALTER_USERS = _register(41, "alter_users", s.AlterUsersRequest, s.AlterUsersResponse)
DESCRIBE_TOKENS = _register(42, "describe_tokens", s.DescribeTokensRequest, s.DescribeTokensResponse)
ALTER_TOKENS = _register(43, "alter_tokens", s.AlterTokensRequest, s.AlterTokensResponse)
DESCRIBE_ACLS = _register(44, "describe_acls", s.DescribeAclsRequest, s.DescribeAclsResponse)
ALTER_ACLS = _register(45, "alter_acls", s.AlterAclsRequest, s.AlterAclsResponse)
CHECK_ACCESS = _register(46, "check_access", s.CheckAccessRequest, s.CheckAccessResponse)
DESCRIBE_QUOTAS = _register(47, "describe_quotas", s.DescribeQuotasRequest, s.DescribeQuotasResponse)
ALTER_QUOTA = _register(48, "alter_quota", s.AlterQuotaRequest, s.AlterQuotaResponse)
ALTER_REASSIGNMENTS = _register(50, "alter_reassignments", r.AlterReassignmentsRequest, r.AlterReassignmentsResponse)
LIST_REASSIGNMENTS = _register(51, "list_reassignments", r.ListReassignmentsRequest, r.ListReassignmentsResponse)
SPREAD_COORDINATORS = _register(52, "spread_coordinators", r.SpreadCoordinatorsRequest, r.SpreadCoordinatorsResponse)
ALTER_BROKER = _register(55, "alter_broker", c.AlterBrokerRequest, c.AlterBrokerResponse)
ACKNOWLEDGE_LOSS = _register(56, "acknowledge_loss", c.AcknowledgeLossRequest, c.AcknowledgeLossResponse)
ALTER_VOTERS = _register(57, "alter_voters", c.AlterVotersRequest, c.AlterVotersResponse)
ALTER_STANDBY = _register(59, "alter_standby", bk.AlterStandbyRequest, bk.AlterStandbyResponse)
EXPORT_METADATA = _register(60, "export_metadata", bk.ExportMetadataRequest, bk.ExportMetadataResponse)
EXPORT_RECORDS = _register(61, "export_records", bk.ExportRecordsRequest, bk.ExportRecordsResponse)
RESTORE_TOPIC = _register(62, "restore_topic", bk.RestoreTopicRequest, bk.RestoreTopicResponse)
RESTORE_RECORDS = _register(63, "restore_records", bk.RestoreRecordsRequest, bk.RestoreRecordsResponse)
RECORD_BACKUP = _register(64, "record_backup", bk.RecordBackupRequest, bk.RecordBackupResponse)
FREEZE_TOPIC = _register(65, "freeze_topic", bk.FreezeTopicRequest, bk.FreezeTopicResponse)
DESCRIBE_MANAGED = _register(66, "describe_managed", mg.DescribeManagedRequest, mg.DescribeManagedResponse)
ALTER_MANAGED = _register(67, "alter_managed", mg.AlterManagedRequest, mg.AlterManagedResponse)
ROTATE_PASSWORD = _register(68, "rotate_password", s.RotatePasswordRequest, s.RotatePasswordResponse)
RESTORE_REVOCATIONS = _register(69, "restore_revocations", bk.RestoreRevocationsRequest, bk.RestoreRevocationsResponse)
INIT_TRANSACTIONS = _register(70, "init_transactions", t.InitTransactionsRequest, t.TransactionResponse)
END_TRANSACTION = _register(71, "end_transaction", t.EndTransactionRequest, t.TransactionResponse)
DESCRIBE_TRANSACTIONS = _register(
    72, "describe_transactions", t.DescribeTransactionsRequest, t.DescribeTransactionsResponse
)
ABORT_TRANSACTION = _register(73, "abort_transaction", t.AbortTransactionRequest, t.TransactionResponse)
DESCRIBE_PRODUCERS = _register(74, "describe_producers", t.DescribeProducersRequest, t.DescribeProducersResponse)
SHARE_HEARTBEAT = _register(80, "share_heartbeat", sh.ShareHeartbeatRequest, g.GroupHeartbeatResponse)
SHARE_FETCH = _register(81, "share_fetch", sh.ShareFetchRequest, sh.ShareFetchResponse)
SHARE_ACKNOWLEDGE = _register(82, "share_acknowledge", sh.ShareAcknowledgeRequest, sh.ShareAcknowledgeResponse)
DESCRIBE_JOBS = _register(83, "describe_jobs", sh.DescribeJobsRequest, sh.DescribeJobsResponse)
DESCRIBE_LOG_LEVEL = _register(84, "describe_log_level", ll.DescribeLogLevelRequest, ll.DescribeLogLevelResponse)
ALTER_LOG_LEVEL = _register(85, "alter_log_level", ll.AlterLogLevelRequest, ll.AlterLogLevelResponse)
LIST_CLIENTS = _register(86, "list_clients", cl.ListClientsRequest, cl.ListClientsResponse)
DESCRIBE_DEPARTURES = _register(90, "describe_departures", dp.DescribeDeparturesRequest, dp.DescribeDeparturesResponse)
DELETE_OFFSETS = _register(91, "delete_offsets", kg.DeleteOffsetsRequest, kg.NamedOffsetsResponse)
DESCRIBE_CLIENT_PROBLEMS = _register(
    92, "describe_client_problems", cl.ClientProblemsRequest, cl.ClientProblemsResponse
)
VERIFY_REMOTE_LOG = _register(95, "verify_remote_log", rm.VerifyRemoteLogRequest, rm.VerifyRemoteLogResponse)
GIVE_UP_REMOTE_STORE = _register(96, "give_up_remote_store", rm.GiveUpRemoteStoreRequest, rm.GiveUpRemoteStoreResponse)
DESCRIBE_SCHEMAS = _register(100, "describe_schemas", rg.DescribeSchemasRequest, rg.SchemasResponse)
REGISTER_SCHEMA = _register(101, "register_schema", rg.RegisterSchemaRequest, rg.SchemasResponse)
ALTER_SCHEMAS = _register(102, "alter_schemas", rg.AlterSchemasRequest, rg.SchemasResponse)
PAUSE_GROUP = _register(105, "pause_group", pa.PauseGroupRequest, pa.PauseGroupResponse)
RESUME_GROUP = _register(106, "resume_group", pa.ResumeGroupRequest, pa.ResumeGroupResponse)
SETTLE_DEAD_LETTERS = _register(110, "settle_dead_letters", dl.SettleDeadLettersRequest, dl.Settlement)
DEAD_LETTER_HISTORY = _register(111, "dead_letter_history", dl.DeadLetterHistoryRequest, dl.DeadLetterHistoryResponse)
CANCEL_JOB = _register(115, "cancel_job", sh.CancelJobRequest, sh.CancelJobResponse)
DESCRIBE_CANCELLATIONS = _register(
    116, "describe_cancellations", sh.DescribeCancellationsRequest, sh.DescribeCancellationsResponse
)


def find_api(key: int, version: int) -> Api:
    """Return the API of a request. Raises `UnknownApi` or `UnsupportedVersion`."""
    api = APIS.get(key)
    if api is None:
        raise UnknownApi(f"unknown API key {key}; supported: {', '.join(f'{a.key} {a.name}' for a in APIS.values())}")
    if not api.min_version <= version <= api.max_version:
        raise UnsupportedVersion(
            f"{api.name} version {version} is not supported; use versions {api.min_version} to {api.max_version}",
            {"api": key, "min_version": api.min_version, "max_version": api.max_version},
        )
    return api


def version_for(api: Api, message: m.Message) -> int:
    """Return the lowest version that can carry a request, so that the most brokers accept it."""
    return SHARED_LOOKUP if type(message) is lk.LookupRequest and len(message.partitions) > 1 else api.min_version


def api_ranges() -> list[m.ApiRange]:
    """Return the supported APIs and versions for an `api_versions` response."""
    return [m.ApiRange(api.key, api.min_version, api.max_version, api.name) for api in APIS.values()]
