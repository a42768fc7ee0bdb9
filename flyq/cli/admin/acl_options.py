"""Rules as they are typed: `--topic orders`, `--topic 'shop.*'`, `--group billing`, `--cluster`, `--everything`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import click

from flyq.cli.common.group_names import group_bytes
from flyq.model.errors import UsageError
from flyq.model.security import CLUSTER, Acl, Operation, ResourceKind, resource_name


class Resource(NamedTuple):
    """A kind and a pattern, or a name."""

    kind: ResourceKind
    pattern: str
    prefix: bool = False


def resource_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """What a rule is about; the command gets it as `resources`."""

    @click.option(
        "--topic", "topics", multiple=True, metavar="NAME", help="A topic; in rules `shop.*` = all that begin so."
    )
    @click.option("--group", "groups", multiple=True, metavar="NAME", help="A consumer group, in the same way.")
    @click.option("--user", "users", multiple=True, metavar="NAME", help="A user, in the same way.")
    @click.option("--cluster", "cluster", is_flag=True, help="The cluster itself.")
    @click.option("--everything", is_flag=True, help="All there is, with `-o all`: a super user.")
    @functools.wraps(function)
    def command(
        *args: Any,
        topics: Sequence[str],
        groups: Sequence[str],
        users: Sequence[str],
        cluster: bool,
        everything: bool,
        **kwargs: Any,
    ) -> Any:
        found = [_resource(ResourceKind.TOPIC, text) for text in topics]
        found += [_resource(ResourceKind.GROUP, text) for text in groups]
        found += [_resource(ResourceKind.USER, text) for text in users]
        found += [Resource(ResourceKind.CLUSTER, CLUSTER)] if cluster else []
        found += [Resource(ResourceKind.ALL, "*")] if everything else []
        if not found:
            raise UsageError("say what it is about: --topic, --group, --user, --cluster or --everything")
        return function(*args, resources=found, **kwargs)

    return cast(Callable[..., Any], command)


OPERATIONS = sorted(operation.value for operation in Operation)

operations_option = click.option(
    "-o",
    "--operation",
    "operations",
    multiple=True,
    required=True,
    type=click.Choice(OPERATIONS),
    metavar="OPERATION",
    help="read, write, create, delete, alter, describe, alter_configs, describe_configs, cluster_action, all.",
)


def _resource(kind: ResourceKind, text: str) -> Resource:
    if text == "*":
        return Resource(kind, "*")
    prefix = text.endswith("*")
    name = text[:-1] if prefix else text
    return Resource(kind, resource_name(group_bytes(name)) if kind is ResourceKind.GROUP else name, prefix)


def rules(principal: str, operations: Sequence[str], resources: Sequence[Resource], *, allow: bool) -> list[Acl]:
    """One rule for each operation on each resource."""
    return [
        Acl(principal, Operation(operation), resource.kind, resource.pattern, resource.prefix, allow)
        for resource in resources
        for operation in operations
    ]
