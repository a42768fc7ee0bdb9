"""The one table of APIs: number, name, versions, messages. A number is never given to another API."""

from __future__ import annotations

from typing import NamedTuple

from flyq.model.errors import UnknownApi, UnsupportedVersion
from flyq.model.messages import authenticate as a
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import compaction as k
from flyq.model.messages import core as m
from flyq.model.messages import group as g
from flyq.model.messages import history as h
from flyq.model.messages import index as i
from flyq.model.messages import log as lm
from flyq.model.messages import lookup as lk
from flyq.model.messages import offset as o
from flyq.model.messages import producer as p
from flyq.model.messages import security as s


class Api(NamedTuple):
    """An API and the versions of it that this FlyQ speaks (both ends included)."""

    key: int
    name: str
    request: type[m.Message]
    response: type[m.Message]
    min_version: int = 1
    max_version: int = 1


API_VERSIONS = Api(0, "api_versions", m.ApiVersionsRequest, m.ApiVersionsResponse)
METADATA = Api(1, "metadata", m.MetadataRequest, m.MetadataResponse)
CREATE_TOPICS = Api(2, "create_topics", m.CreateTopicsRequest, m.TopicsResponse)
DELETE_TOPICS = Api(3, "delete_topics", m.DeleteTopicsRequest, m.TopicsResponse)
ALTER_TOPICS = Api(4, "alter_topics", m.AlterTopicsRequest, m.TopicsResponse)
DESCRIBE_TOPICS = Api(5, "describe_topics", m.DescribeTopicsRequest, m.DescribeTopicsResponse)
PRODUCE = Api(6, "produce", m.ProduceRequest, m.ProduceResponse)
FETCH = Api(7, "fetch", m.FetchRequest, m.FetchResponse)
LIST_OFFSETS = Api(8, "list_offsets", m.ListOffsetsRequest, m.ListOffsetsResponse)
DESCRIBE_LOGS = Api(9, "describe_logs", m.DescribeLogsRequest, m.DescribeLogsResponse)
DELETE_RECORDS = Api(10, "delete_records", lm.DeleteRecordsRequest, lm.DeleteRecordsResponse)
INIT_PRODUCER_ID = Api(11, "init_producer_id", p.InitProducerIdRequest, p.InitProducerIdResponse)
DESCRIBE_CLUSTER = Api(12, "describe_cluster", c.DescribeClusterRequest, c.DescribeClusterResponse)
DESCRIBE_PARTITIONS = Api(13, "describe_partitions", c.DescribePartitionsRequest, c.DescribePartitionsResponse)
ELECT_LEADERS = Api(14, "elect_leaders", c.ElectLeadersRequest, c.ElectLeadersResponse)
RECOVER_PARTITION = Api(15, "recover_partition", c.RecoverPartitionRequest, c.RecoverPartitionResponse)
DESCRIBE_CONFIGS = Api(16, "describe_configs", c.DescribeConfigsRequest, c.DescribeConfigsResponse)
ALTER_CONFIGS = Api(17, "alter_configs", c.AlterConfigsRequest, c.AlterConfigsResponse)
DESCRIBE_RAFT = Api(18, "describe_raft", c.DescribeRaftRequest, c.DescribeRaftResponse)
TRANSFER_RAFT = Api(19, "transfer_raft", c.TransferRaftRequest, c.TransferRaftResponse)
FIND_COORDINATOR = Api(20, "find_coordinator", o.FindCoordinatorRequest, o.FindCoordinatorResponse)
GROUP_HEARTBEAT = Api(21, "group_heartbeat", g.GroupHeartbeatRequest, g.GroupHeartbeatResponse)
OFFSET_COMMIT = Api(22, "offset_commit", o.OffsetCommitRequest, o.OffsetCommitResponse)
OFFSET_FETCH = Api(23, "offset_fetch", o.OffsetFetchRequest, o.OffsetFetchResponse)
LIST_GROUPS = Api(24, "list_groups", o.ListGroupsRequest, o.ListGroupsResponse)
DESCRIBE_GROUPS = Api(25, "describe_groups", o.DescribeGroupsRequest, o.DescribeGroupsResponse)
DELETE_GROUPS = Api(26, "delete_groups", o.DeleteGroupsRequest, o.GroupResults)
REMOVE_MEMBERS = Api(27, "remove_members", o.RemoveMembersRequest, o.RemoveMembersResponse)
RESET_OFFSETS = Api(28, "reset_offsets", o.ResetOffsetsRequest, o.GroupResult)
ALTER_GROUP = Api(29, "alter_group", o.AlterGroupRequest, o.GroupResult)
LOOKUP = Api(30, "lookup", lk.LookupRequest, lk.LookupResponse)
DESCRIBE_INDEXES = Api(31, "describe_indexes", i.DescribeIndexesRequest, i.DescribeIndexesResponse)
DESCRIBE_COMPACTION = Api(32, "describe_compaction", k.DescribeCompactionRequest, k.DescribeCompactionResponse)
RUN_COMPACTION = Api(33, "run_compaction", k.RunCompactionRequest, k.RunCompactionResponse)
DESCRIBE_BROKER = Api(34, "describe_broker", b.DescribeBrokerRequest, b.DescribeBrokerResponse)
VERIFY_INDEXES = Api(35, "verify_indexes", i.VerifyIndexesRequest, i.VerifyIndexesResponse)
REBUILD_INDEXES = Api(36, "rebuild_indexes", i.RebuildIndexesRequest, i.RebuildIndexesResponse)
AUTHENTICATE = Api(39, "authenticate", a.AuthenticateRequest, a.AuthenticateResponse)
DESCRIBE_HISTORY = Api(40, "describe_history", h.DescribeHistoryRequest, h.DescribeHistoryResponse)
DESCRIBE_USERS = Api(49, "describe_users", s.DescribeUsersRequest, s.DescribeUsersResponse)
ALTER_USERS = Api(41, "alter_users", s.AlterUsersRequest, s.AlterUsersResponse)
DESCRIBE_TOKENS = Api(42, "describe_tokens", s.DescribeTokensRequest, s.DescribeTokensResponse)
ALTER_TOKENS = Api(43, "alter_tokens", s.AlterTokensRequest, s.AlterTokensResponse)
DESCRIBE_ACLS = Api(44, "describe_acls", s.DescribeAclsRequest, s.DescribeAclsResponse)
ALTER_ACLS = Api(45, "alter_acls", s.AlterAclsRequest, s.AlterAclsResponse)
CHECK_ACCESS = Api(46, "check_access", s.CheckAccessRequest, s.CheckAccessResponse)
DESCRIBE_QUOTAS = Api(47, "describe_quotas", s.DescribeQuotasRequest, s.DescribeQuotasResponse)
ALTER_QUOTA = Api(48, "alter_quota", s.AlterQuotaRequest, s.AlterQuotaResponse)

APIS: dict[int, Api] = {
    api.key: api
    for api in (
        API_VERSIONS, METADATA, CREATE_TOPICS, DELETE_TOPICS, ALTER_TOPICS, DESCRIBE_TOPICS,
        PRODUCE, FETCH, LIST_OFFSETS, DESCRIBE_LOGS, DELETE_RECORDS, INIT_PRODUCER_ID,
        DESCRIBE_CLUSTER, DESCRIBE_PARTITIONS, ELECT_LEADERS, RECOVER_PARTITION, DESCRIBE_CONFIGS, ALTER_CONFIGS,
        DESCRIBE_RAFT, TRANSFER_RAFT,
        FIND_COORDINATOR, GROUP_HEARTBEAT, OFFSET_COMMIT, OFFSET_FETCH, LIST_GROUPS, DESCRIBE_GROUPS, DELETE_GROUPS,
        REMOVE_MEMBERS, RESET_OFFSETS, ALTER_GROUP,
        LOOKUP, DESCRIBE_COMPACTION, RUN_COMPACTION, DESCRIBE_BROKER,
        DESCRIBE_INDEXES, VERIFY_INDEXES, REBUILD_INDEXES, AUTHENTICATE, DESCRIBE_HISTORY,
        DESCRIBE_USERS, ALTER_USERS, DESCRIBE_TOKENS, ALTER_TOKENS,
        DESCRIBE_ACLS, ALTER_ACLS, CHECK_ACCESS, DESCRIBE_QUOTAS, ALTER_QUOTA,
    )
}  # fmt: skip


NEEDED = 30
"""APIs below this number every broker speaks; a client meets brokers that are older than later ones."""


def find_api(key: int, version: int) -> Api:
    """The API of a request. Raises `UnknownApi`, `UnsupportedVersion`."""
    api = APIS.get(key)
    if api is None:
        raise UnknownApi(f"api {key} is not known; known are {', '.join(f'{a.key} {a.name}' for a in APIS.values())}")
    if not api.min_version <= version <= api.max_version:
        raise UnsupportedVersion(
            f"{api.name} version {version} is not spoken here; versions {api.min_version} to {api.max_version} are",
            {"api": key, "min_version": api.min_version, "max_version": api.max_version},
        )
    return api


def api_ranges() -> list[m.ApiRange]:
    """What `api_versions` answers."""
    return [m.ApiRange(api.key, api.min_version, api.max_version, api.name) for api in APIS.values()]
