"""Lists Kafka's ACLs, quotas, users and group settings, which an import does not copy."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from flyq.kafka.tables.acls import AclFilter
from flyq.kafka.tables.quotas import DescribeClientQuotasRequest
from flyq.kafka.tables.users import DescribeCredentialsRequest
from flyq.kafka_import.report import Omission, Report
from flyq.kafka_import.source import apis
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.configs import GROUP, read_settings
from flyq.model.errors import FlyqError, UnsupportedVersion

_SECURITY_DISABLED = 54
_ALLOW, _PREFIXED = 3, 4
_RESOURCES = dict(enumerate(("topic", "group", "cluster", "transactional id", "delegation token", "user"), 2))
_OPERATIONS = {
    2: "All", 3: "Read", 4: "Write", 5: "Create", 6: "Delete", 7: "Alter", 8: "Describe", 9: "ClusterAction",
    10: "DescribeConfigs", 11: "AlterConfigs", 12: "IdempotentWrite", 13: "CreateTokens", 14: "DescribeTokens",
}  # fmt: skip


async def list_omissions(source: Source, groups: Sequence[str], report: Report) -> None:
    """Add them to the report. A list that cannot be read is a warning, because copying does not need it."""
    lists: tuple[tuple[str, Callable[[Source], Awaitable[list[str]]], str], ...] = (
        ("acl", _acls, "add it with `flyq admin acls`"),
        ("quota", _quotas, "set it with `flyq admin quotas`"),
        ("user", _users, "Kafka does not reveal passwords; create it with `flyq admin users`"),
        ("group setting", partial(_group_settings, groups), "set it with `flyq admin groups`"),
    )
    for kind, read, reason in lists:
        try:
            names = await source.retrying(partial(read, source))
        except UnsupportedVersion:  # Kafka lacks the feature
            continue
        except FlyqError as error:
            report.warnings.append(f"no {kind} is carried over, and none is listed: {error.message}")
        else:
            report.omissions += [Omission(kind, name, reason) for name in sorted(names)]


async def _acls(source: Source) -> list[str]:
    response = await source.call_any(apis.DESCRIBE_ACLS, AclFilter())
    if response.error_code != _SECURITY_DISABLED:
        apis.check(response.error_code, "list ACLs")
    return [
        f"{'allow' if acl.permission_type == _ALLOW else 'deny'} {acl.principal} "
        f"{_OPERATIONS.get(acl.operation, acl.operation)} on {_RESOURCES.get(resource.resource_type, 'resource')} "
        f"{resource.resource_name}{'*' * (resource.pattern_type == _PREFIXED)}"
        + ("" if acl.host == "*" else f" from {acl.host}")
        for resource in response.resources
        for acl in resource.acls
    ]


async def _quotas(source: Source) -> list[str]:
    response = await source.call_any(apis.DESCRIBE_QUOTAS, DescribeClientQuotasRequest())
    apis.check(response.error_code, "list quotas")
    return [
        ", ".join(f"{part.entity_type} {part.entity_name or '(default)'}" for part in entry.entity)
        + f": {quota.key}={quota.value:.15g}"
        for entry in response.entries or ()
        for quota in entry.values
    ]


async def _users(source: Source) -> list[str]:
    response = await source.call_any(apis.DESCRIBE_USERS, DescribeCredentialsRequest())
    apis.check(response.error_code, "list users")
    return [result.user for result in response.results]


async def _group_settings(groups: Sequence[str], source: Source) -> list[str]:
    # Kafka 4.0 added group settings and removed version 0. Older brokers log an error for the unknown resource type.
    if 0 in source.versions.get(apis.DESCRIBE_CONFIGS.key, ()):
        return []
    names = []
    for group, settings in (await read_settings(source, GROUP, groups)).items():
        if isinstance(settings, FlyqError):
            raise apis.named(f"group {group}", settings)
        names += [f"{group}: {key}={setting.value}" for key, setting in settings.items() if setting.own]
    return names
