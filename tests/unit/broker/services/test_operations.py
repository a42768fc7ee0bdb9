"""Every operation declares its policies, and nothing runs without a declaration."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.broker.services.operations import OPERATIONS, ServiceOperation
from flyq.broker.services.policies.audit import DENIALS_ONLY, AuditPolicy
from flyq.broker.services.policies.quotas import QuotaPolicy
from flyq.model.errors import NotAuthorized, UnknownApi
from flyq.protocol import apis
from flyq.protocol.request import Peer, Request
from flyq.security.authz.permissions import FILTERED_BY_HANDLER, Permission
from tests.support.brokers.admin_brokers import make_pipeline

READS = {"metadata", "fetch", "lookup", "offset_fetch", "find_coordinator", "verify_indexes", "check_access"}
READS |= {"verify_remote_log", "dead_letter_history"}
CLIENT_TRAFFIC = {"produce", "init_producer_id", "group_heartbeat", "offset_commit"}
READS |= {"kafka_offset_fetch", "kafka_describe_producers", "find_transaction_coordinator"}
READS |= {"export_records", "alter_replica_log_dirs"}  # with one log directory, the latter only checks its request
CLIENT_TRAFFIC |= {f"{port}share_{name}" for port in ("", "kafka_") for name in ("heartbeat", "fetch", "acknowledge")}
CLIENT_TRAFFIC |= {
    "restore_records",
    "join_group",
    "sync_group",
    "leave_group",
    "classic_heartbeat",
    "consumer_heartbeat",
    "init_transactions",
    "add_partitions_to_transaction",
    "add_group_to_transaction",
    "transaction_offsets",
    "end_transaction",
}


@pytest.mark.parametrize("operation", OPERATIONS.values(), ids=lambda operation: operation.name)
def test_operation_declares_its_policies(operation: ServiceOperation) -> None:
    assert isinstance(operation.permission, Permission)
    assert isinstance(operation.quota, QuotaPolicy)
    assert isinstance(operation.audit, AuditPolicy)
    name = operation.name
    assert (operation.permission == FILTERED_BY_HANDLER) == (
        name in {"list_groups", "describe_users", "describe_tokens", "describe_schemas", "describe_cancellations"}
    )
    exempt = name.startswith(("describe_", "list_")) or name in READS | CLIENT_TRAFFIC
    assert (operation.audit == DENIALS_ONLY) == exempt, "every administrative change must be audited"


def test_every_api_except_the_handshake_is_an_operation() -> None:
    declared = {(operation.name, operation.request, operation.response) for operation in OPERATIONS.values()}
    missing = {api for api in apis.APIS.values() if (api.name, api.request, api.response) not in declared}
    assert missing == {apis.API_VERSIONS, apis.AUTHENTICATE}


async def test_undeclared_operation_is_refused(world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(OPERATIONS, apis.METADATA.request)
    with pytest.raises(UnknownApi):
        make_pipeline(world.cluster, world.logs)(
            Request(apis.METADATA, 1, 1, apis.METADATA.request(), memoryview(b""), Peer())
        )


@pytest.mark.parametrize("api", [apis.API_VERSIONS, apis.METADATA], ids=lambda api: api.name)
async def test_request_needs_a_principal_even_without_acls(world: Any, api: apis.Api) -> None:
    pipeline = make_pipeline(world.cluster, world.logs)
    assert isinstance(pipeline(Request(api, 1, 1, api.request(), memoryview(b""), Peer())).message, api.response)
    with pytest.raises(NotAuthorized):
        pipeline(Request(api, 1, 1, api.request(), memoryview(b""), Peer(principal="")))
