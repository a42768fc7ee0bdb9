"""Requests with many ACLs or users do work in proportion to their size."""

from __future__ import annotations

import itertools
import sys

import pytest

import flyq
from flyq.kafka.acl_bindings import BindingIndex
from flyq.kafka.tables import acls as a
from flyq.kafka.tables import users as u
from flyq.metadata.commands.security_commands import AlterAcls
from flyq.metadata.controller import controller, security
from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.kafka.listener import kafka_broker, raw_client

pytestmark = pytest.mark.interpreted


def binding(name, principal="User:ann", operation=3):
    return a.AclBinding(2, name, 3, principal, "*", operation, 3)


@pytest.mark.slow
@pytest.mark.parametrize("pattern_type", [2, 3], ids=["match", "literal"])
async def test_deleting_acls_is_linear(tmp_path, pattern_type):
    async def python_calls(count):
        await raw.call(a.CreateAclsRequest([binding(f"t{n}") for n in range(count)]))
        request = a.DeleteAclsRequest([a.AclFilter(2, f"t{n}", pattern_type, "User:ann") for n in range(count)])
        events = itertools.count()
        sys.setprofile(lambda *_: next(events))
        try:
            response = await raw.call(request)
        finally:
            sys.setprofile(None)
        assert [[acl.error_code for acl in one.matching_acls] for one in response.filter_results] == [[0]] * count
        assert not broker.core.image.security.acls
        return next(events)

    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        assert await python_calls(1200) < 7 * await python_calls(200)


async def test_refused_acls_cost_no_commands(tmp_path, monkeypatch):
    commands = []
    handlers = {**controller._HANDLERS, AlterAcls: lambda *args: commands.append(1) or security.alter_acls(*args)}
    monkeypatch.setattr(controller, "_HANDLERS", handlers)
    for module in ("flyq.kafka.handlers.acls", "flyq.metadata.controller.security"):
        monkeypatch.setattr(f"{module}.MAX_ACLS", 30)
    wanted = []
    for n in range(40):
        wanted += binding(f"t{n}"), binding("a b"), binding("t", principal="ann"), binding("t", operation=9)
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        await raw.call(a.CreateAclsRequest([binding("t0")]))  # the first request is slower
        commands.clear()
        results = (await raw.call(a.CreateAclsRequest([*wanted, binding("t0")]))).results
    assert [result.error_code for result in results] == [0, 42, 42, 42] * 30 + [42] * 40 + [0]
    assert len(commands) == 1


async def test_changing_users_does_not_read_the_acls(tmp_path, monkeypatch):
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        async with flyq.connect(broker.address) as client:
            await client.admin.alter_acls([Acl("anonymous", Operation.ALL, ResourceKind.ALL, "*")])
            await client.admin.enforce_acls(True)
        scans, super_users = [], security.super_users
        monkeypatch.setattr(security, "super_users", lambda view: scans.append(1) or super_users(view))
        upsertions = [u.Upsertion(f"u{n}", 1, 4096, bytes(8), bytes(32)) for n in range(5)]
        for _ in ("create", "alter"):
            results = (await raw.call(u.AlterCredentialsRequest([], upsertions))).results
            assert [result.error_code for result in results] == [0] * 5
        assert not scans


def test_the_index_agrees_with_a_scan():
    def matches(wanted, one):
        name, pattern_type = wanted.resource_name_filter, wanted.pattern_type_filter
        named = name in (None, one.resource_name)
        if name is not None and pattern_type == 2:
            prefixed = one.resource_pattern_type == 4
            named = name.startswith(one.resource_name) if prefixed else one.resource_name in ("*", name)
        return (
            named
            and pattern_type in (1, 2, one.resource_pattern_type)
            and wanted.resource_type_filter in (1, one.resource_type)
            and wanted.principal_filter in (None, one.principal)
            and wanted.host_filter in (None, one.host)
            and wanted.operation in (1, one.operation)
            and wanted.permission_type in (1, one.permission_type)
        )

    stored = (2, 3), ("*", "a", "ab", "abc"), (3, 4), ("User:a", "User:*"), ("*",), (3, 4), (2, 3)
    filter_values = (1, 2), (None, "", "*", "ab"), range(5), (None, "User:a"), (None, "*", "h"), (1, 3), (1, 2)
    bindings = [a.AclBinding(*fields) for fields in itertools.product(*stored)]
    index = BindingIndex(bindings)
    for wanted in itertools.starmap(a.AclFilter, itertools.product(*filter_values)):
        assert index.find(wanted) == [at for at, one in enumerate(bindings) if matches(wanted, one)], wanted
