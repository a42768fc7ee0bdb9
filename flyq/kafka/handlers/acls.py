"""DescribeAcls, CreateAcls and DeleteAcls."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from msgspec.structs import astuple

from flyq.kafka.acl_bindings import BindingIndex, to_acl, to_binding
from flyq.kafka.api import api
from flyq.kafka.errors import Code, Overrides
from flyq.kafka.handlers.admin_common import CLUSTER_ERRORS, Outcome, report
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import acls as t
from flyq.metadata.controller.security import TOO_MANY_ACLS
from flyq.model import errors as e
from flyq.model.limits import MAX_ACLS, MAX_ACLS_PER_COMMAND
from flyq.model.messages import security as s

_ERRORS: Overrides = {**CLUSTER_ERRORS, e.InvalidName: Code.INVALID_REQUEST}
_PERMISSION_CHECK = s.AlterAclsRequest(validate_only=True)
"""An empty request, sent only to check the permission to alter ACLs and to bring the broker's metadata up to date."""


async def _existing_acls(call: Call) -> list[tuple[s.AclInfo, t.AclBinding]]:
    found, after = [], None
    while True:
        page = await run_service(call, s.DescribeAclsRequest(after), s.DescribeAclsResponse)
        # `to_binding` returns None for an ACL that Kafka cannot express.
        found += [(acl, binding) for acl in page.acls if (binding := to_binding(acl))]
        if not page.more:
            return found
        after = page.acls[-1]
        await asyncio.sleep(0)


async def describe(call: Call, request: t.AclFilter) -> t.DescribeAclsResponse:
    resources: dict[tuple[int, str, int], list[t.AclEntry]] = {}
    bindings = [binding for _, binding in await _existing_acls(call)]
    for position in BindingIndex(bindings).find(request):
        match = bindings[position]
        entry = t.AclEntry(match.principal, match.host, match.operation, match.permission_type)
        resources.setdefault((match.resource_type, match.resource_name, match.resource_pattern_type), []).append(entry)
    return t.DescribeAclsResponse(resources=[t.ResourceAcls(*key, acls) for key, acls in resources.items()])


async def create(call: Call, request: t.CreateAclsRequest) -> t.CreateAclsResponse:
    results, entries = [t.CreatedAcl() for _ in request.creations], []
    try:
        await run_service(call, _PERMISSION_CHECK, s.AlterAclsResponse)
    except e.FlyqError as error:
        _report_all(results, error)
        return t.CreateAclsResponse(0, results)
    # Check `MAX_ACLS` here, where it is cheap. The broker checks it too, but scans all ACLs for each rejected request.
    stored_acls = set(map(astuple, call.broker.image.security.acls))
    for binding, result in zip(request.creations, results, strict=True):
        try:
            acl = to_acl(binding)
            if len(stored_acls) >= MAX_ACLS and astuple(acl) not in stored_acls:
                raise e.InvalidRequest(TOO_MANY_ACLS)
        except e.FlyqError as error:
            report(result, error, _ERRORS)
        else:
            stored_acls.add(astuple(acl))
            entries.append((acl, result))
    await _apply(call, entries, add=True)
    return t.CreateAclsResponse(0, results)


async def delete(call: Call, request: t.DeleteAclsRequest) -> t.DeleteAclsResponse:
    results = [t.FilterResult() for _ in request.filters]
    entries: list[tuple[s.AclInfo, t.DeletedAcl]] = []
    try:
        await run_service(call, _PERMISSION_CHECK, s.AlterAclsResponse)
        existing = await _existing_acls(call)
    except e.FlyqError as error:
        _report_all(results, error)
        return t.DeleteAclsResponse(0, results)
    index = BindingIndex([binding for _, binding in existing])
    for wanted, result in zip(request.filters, results, strict=True):
        if len(entries) > MAX_ACLS:  # overlapping filters could otherwise make the response huge
            report(result, e.InvalidRequest(f"the preceding filters already have more than {MAX_ACLS} matches"))
            continue
        found = [
            (existing[position][0], t.DeletedAcl(0, None, *astuple(existing[position][1])))
            for position in index.find(wanted)
        ]
        result.matching_acls = [deleted for _, deleted in found]
        entries += found
        await asyncio.sleep(0)
    await _apply(call, entries, add=False)
    return t.DeleteAclsResponse(0, results)


async def _apply(call: Call, entries: Sequence[tuple[s.AclInfo, Outcome]], *, add: bool) -> None:
    """Add or remove the ACL of each entry, and record any error in the entry's result.

    An `AlterAclsRequest` is atomic, so a rejected list is retried in halves to find the invalid changes.
    """
    if not 0 < len(entries) <= MAX_ACLS_PER_COMMAND:
        for position in range(0, len(entries), MAX_ACLS_PER_COMMAND):
            await _apply(call, entries[position : position + MAX_ACLS_PER_COMMAND], add=add)
        return
    acls = [acl for acl, _ in entries]
    try:
        await run_service(
            call, s.AlterAclsRequest(acls) if add else s.AlterAclsRequest(remove=acls), s.AlterAclsResponse
        )
    except e.FlyqError as error:
        await asyncio.sleep(0)
        if len(entries) > 1 and isinstance(error, e.InvalidRequest | e.InvalidName):
            await _apply(call, entries[: len(entries) // 2], add=add)
            await _apply(call, entries[len(entries) // 2 :], add=add)
        else:
            _report_all([result for _, result in entries], error)


def _report_all(results: Sequence[Outcome], error: e.FlyqError) -> None:
    for result in results:
        report(result, error, _ERRORS)


APIS = (
    api(29, "DescribeAcls", (1, 3), 2, t.AclFilter, t.DescribeAclsResponse, describe, errors=_ERRORS),
    api(30, "CreateAcls", (1, 3), 2, t.CreateAclsRequest, t.CreateAclsResponse, create),
    api(31, "DeleteAcls", (1, 3), 2, t.DeleteAclsRequest, t.DeleteAclsResponse, delete),
)
