"""A case for each read-only operation of the native protocol. A case is named `API` or `API: variant`."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from bench.aged.history import KEY
from bench.aged.meter import Meter
from bench.aged.sizes import ABORTED_TOPIC, LONG_TOPIC, OPERATOR, OPERATOR_PASSWORD, PRODUCERS_TOPIC, QUEUE
from bench.aged.subjects import Connections, Subjects
from bench.aged.writer import send
from flyq.model.messages import backup as bk
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import index as i
from flyq.model.messages import lookup as lk
from flyq.model.messages import offset as o
from flyq.model.messages import security as s
from flyq.model.messages import transaction as t
from flyq.model.messages.broker import DescribeBrokerRequest
from flyq.model.messages.clients import ClientProblemsRequest, ListClientsRequest
from flyq.model.messages.compaction import DescribeCompactionRequest
from flyq.model.messages.dead_letters import DeadLetterHistoryRequest
from flyq.model.messages.departures import MAX_GROUPS, DescribeDeparturesRequest
from flyq.model.messages.history import DescribeHistoryRequest
from flyq.model.messages.log_level import DescribeLogLevelRequest
from flyq.model.messages.managed import DescribeManagedRequest
from flyq.model.messages.reassignment import ListReassignmentsRequest
from flyq.model.messages.registry import DescribeSchemasRequest
from flyq.model.messages.share import DescribeCancellationsRequest, DescribeJobsRequest
from flyq.model.security import Operation, ResourceKind
from flyq.net.client import ClientConnection

WRITES = frozenset(
    {
        "abort_transaction", "acknowledge_loss", "alter_acls", "alter_broker", "alter_configs", "alter_group",
        "alter_log_level", "alter_managed", "alter_quota", "alter_reassignments", "alter_standby", "alter_tokens",
        "alter_topics", "alter_users", "alter_voters", "create_topics", "delete_groups", "delete_offsets",
        "delete_records", "delete_topics", "elect_leaders", "end_transaction", "freeze_topic", "group_heartbeat",
        "settle_dead_letters",
        "init_producer_id", "init_transactions", "offset_commit", "produce", "rebuild_indexes", "record_backup",
        "recover_partition", "remove_members", "reset_offsets", "restore_records", "restore_revocations",
        "restore_topic", "rotate_password", "run_compaction", "share_acknowledge", "share_fetch", "share_heartbeat",
        "spread_coordinators", "transfer_raft", "give_up_remote_store", "verify_remote_log",
        "alter_schemas", "register_schema", "cancel_job", "pause_group", "resume_group",
    }
)  # fmt: skip
"""`verify_remote_log` needs a store, so `bench.tiered` measures it."""
LOGINS = frozenset({"authenticate"})
"""These are measured by opening a connection."""
_AS_SUPERUSER = frozenset(
    {"describe_managed", "describe_tokens", "describe_users", "export_metadata", "export_records"}
)


def _refs(subjects: Subjects, *topics: str) -> list[m.PartitionRef]:
    return [m.PartitionRef(*pair) for pair in subjects.pairs(*topics)]


def _fetch(pairs: list[tuple[int, int]], offset: int = 0, *, backwards: bool = False) -> m.FetchRequest:
    return m.FetchRequest([m.FetchPartition(*pair, offset) for pair in pairs], max_wait_ms=0, backwards=backwards)


def _offsets(pairs: list[tuple[int, int]], at: int) -> m.ListOffsetsRequest:
    return m.ListOffsetsRequest([m.OffsetQuery(*pair, at) for pair in pairs])


def _lookup(subjects: Subjects) -> lk.LookupRequest:
    return lk.LookupRequest([lk.LookupPartition(*subjects.pairs(ABORTED_TOPIC)[0])], "key", KEY)


CASES: dict[str, Callable[[Subjects], m.Message]] = {
    "api_versions": lambda _: m.ApiVersionsRequest(forward=False),
    "check_access": lambda _: s.CheckAccessRequest(f"User:{OPERATOR}", Operation.READ, ResourceKind.TOPIC, LONG_TOPIC),
    "dead_letter_history": lambda _: DeadLetterHistoryRequest(LONG_TOPIC),
    "describe_acls": lambda _: s.DescribeAclsRequest(),
    "describe_broker": lambda _: DescribeBrokerRequest(metrics=True),
    "describe_cluster": lambda _: c.DescribeClusterRequest(),
    "describe_compaction": lambda _: DescribeCompactionRequest(),
    "describe_configs": lambda _: c.DescribeConfigsRequest(),
    "describe_groups": lambda on: o.DescribeGroupsRequest([group.encode() for group in on.groups]),
    "describe_departures": lambda on: DescribeDeparturesRequest([group.encode() for group in on.groups[:MAX_GROUPS]]),
    "describe_history": lambda _: DescribeHistoryRequest(groups=True, dead_letters=True),
    "describe_indexes": lambda on: i.DescribeIndexesRequest(_refs(on)),
    "describe_jobs": lambda on: DescribeJobsRequest(QUEUE.encode(), _refs(on, LONG_TOPIC)),
    "describe_cancellations": lambda _: DescribeCancellationsRequest(QUEUE.encode(), b"key"),
    "describe_client_problems": lambda _: ClientProblemsRequest(),
    "list_clients": lambda _: ListClientsRequest(),
    "describe_log_level": lambda _: DescribeLogLevelRequest(),
    "describe_logs": lambda _: m.DescribeLogsRequest(),
    "describe_logs: segments": lambda _: m.DescribeLogsRequest(segments=True, details=True),
    "describe_managed": lambda _: DescribeManagedRequest(),
    "describe_partitions": lambda _: c.DescribePartitionsRequest(),
    "describe_producers": lambda on: t.DescribeProducersRequest(_refs(on, PRODUCERS_TOPIC)),
    "describe_quotas": lambda _: s.DescribeQuotasRequest(),
    "describe_raft": lambda _: c.DescribeRaftRequest(),
    "describe_schemas": lambda _: DescribeSchemasRequest(),
    "describe_tokens": lambda _: s.DescribeTokensRequest(),
    "describe_topics": lambda _: m.DescribeTopicsRequest(),
    "describe_transactions": lambda _: t.DescribeTransactionsRequest(),
    "describe_transactions: active": lambda _: t.DescribeTransactionsRequest(active_only=True),
    "describe_users": lambda _: s.DescribeUsersRequest(),
    "export_metadata": lambda _: bk.ExportMetadataRequest(),
    "export_records: long log": lambda on: bk.ExportRecordsRequest(
        *on.pairs(LONG_TOPIC)[0], on.middle_offset, cut=on.raft_index
    ),
    "export_records: aborted": lambda on: bk.ExportRecordsRequest(*on.pairs(ABORTED_TOPIC)[0], cut=on.raft_index),
    "fetch": lambda on: _fetch(on.pairs()),
    "fetch: long log": lambda on: _fetch(on.pairs(LONG_TOPIC), on.middle_offset),
    "fetch: backwards": lambda on: _fetch(on.pairs(LONG_TOPIC), on.middle_offset, backwards=True),
    "fetch: aborted": lambda on: _fetch(on.pairs(ABORTED_TOPIC)),
    "find_coordinator": lambda on: o.FindCoordinatorRequest(on.groups[0].encode()),
    "list_groups": lambda _: o.ListGroupsRequest(),
    "list_offsets": lambda on: _offsets(on.pairs(), m.AT_LATEST),
    "list_offsets: by time": lambda on: _offsets(on.pairs(), 1),
    "list_offsets: future": lambda on: _offsets(on.pairs(LONG_TOPIC), time.time_ns() // 1_000_000),
    "list_offsets: newest": lambda on: _offsets(on.pairs(LONG_TOPIC, ABORTED_TOPIC), m.AT_MAX_TIMESTAMP),
    "list_offsets: aborted": lambda on: _offsets(on.pairs(ABORTED_TOPIC), 1),
    "list_reassignments": lambda _: ListReassignmentsRequest(all_partitions=True),
    "lookup": _lookup,
    "metadata": lambda _: m.MetadataRequest(),
    "offset_fetch": lambda on: o.OffsetFetchRequest(on.groups[0].encode()),
    "verify_indexes": lambda on: i.VerifyIndexesRequest(*on.pairs(LONG_TOPIC)[0]),
}


def _next_page(request: Any, response: Any) -> m.Message | None:
    match response:
        case bk.ExportMetadataResponse(next_page=page) if page:
            return replace(request, page=page, index=response.index)
        case o.ListGroupsResponse(more=True):
            return replace(request, after=response.groups[-1].group)
        case s.DescribeAclsResponse(more=True):
            return replace(request, after=response.acls[-1])
        case t.DescribeTransactionsResponse(more=True):
            return replace(request, after=response.transactions[-1].transactional_id)
    return replace(request, after=response.next_page) if getattr(response, "next_page", None) else None


async def _read_all_pages(connection: ClientConnection, request: m.Message | None) -> None:
    while request is not None:
        request = _next_page(request, await send(connection, request))


async def measure(meter: Meter, connections: Connections, subjects: Subjects) -> None:
    async def log_in() -> None:
        async with connections.cluster.connect(OPERATOR, OPERATOR_PASSWORD):
            pass

    await meter.repeat("native authenticate", log_in)
    for name, case in CASES.items():
        async with connections.native(superuser=name.partition(":")[0] in _AS_SUPERUSER) as connection:
            await meter.repeat(f"native {name}", partial(_read_all_pages, connection, case(subjects)))
