"""`flyq admin cluster`: what there is, and whether it is healthy."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.admin.raft import node_rows
from flyq.cli.common.exit_codes import OK, UNHEALTHY
from flyq.cli.common.lazy import LazyGroup
from flyq.cli.common.options import format_option, target_options
from flyq.cli.common.output import Column, emit
from flyq.cli.common.runtime import Target, run_async
from flyq.cli.root import EXIT_CODES
from flyq.model import reasons as codes
from flyq.model.errors import FlyqError, UnknownApi
from flyq.model.reasons import runbook

if TYPE_CHECKING:
    from flyq.client.api import Client

COMMANDS = {
    "init": ("flyq.cli.admin.cluster_init:init", "Make certificates and configuration of a new cluster."),
    "describe": ("flyq.cli.admin.cluster:describe_cluster", "Id, controller, brokers, numbers of partitions."),
    "health": ("flyq.cli.admin.cluster:health", "Say whether it is healthy, and if not, why."),
}


@click.group(cls=LazyGroup, commands_at=COMMANDS, epilog=EXIT_CODES)
def cluster() -> None:
    """Make a cluster, describe it, ask whether it is healthy."""


@click.command("describe", epilog=EXIT_CODES)
@format_option
@target_options
def describe_cluster(target: Target, form: str) -> None:
    """Print the cluster's id, controller, brokers, and numbers of topics and partitions."""

    async def work() -> dict[str, Any]:
        async with target.connect() as client:
            found = await client.admin.describe_cluster()
        return {
            "cluster_id": found.cluster_id,
            "controller": found.controller,
            "metadata_index": found.index,
            "feature_level": found.feature_level,
            "brokers": [broker.broker_id for broker in found.brokers],
            "fenced": [broker.broker_id for broker in found.brokers if broker.fenced],
            "topics": found.topics,
            "partitions": found.partitions,
            "leaderless": found.leaderless,
            "under_min_isr": found.under_min_isr,
            "under_replicated": found.under_replicated,
        }

    document = run_async(work())
    rows = [{"what": key.replace("_", " "), "value": value} for key, value in document.items()]
    emit(form, document, rows, (Column("WHAT", "what"), Column("VALUE", "value", _shown)))


def _shown(value: Any) -> str:
    return (", ".join(map(str, value)) or "-") if isinstance(value, list) else str(value)


@click.command("health", epilog=EXIT_CODES)
@format_option
@target_options
def health(target: Target, form: str) -> int:
    """Say whether the cluster is healthy; if not, print every reason and end with exit code 10."""
    rows = [
        {"what": what, "code": code, "reason": reason, "runbook": runbook(code)}
        for what, code, reason in run_async(_reasons(target))
    ]
    columns = (Column("WHAT", "what"), Column("REASON", "reason"), Column("RUNBOOK", "code"))
    if rows or form == "json":
        emit(form, {"healthy": not rows, "reasons": rows}, rows, columns)
    else:
        print("healthy")
    return UNHEALTHY if rows else OK


async def _reasons(target: Target) -> list[tuple[str, str, str]]:
    """(what, code, why) of everything that is not as it should be. Raises when no broker can be asked."""
    async with target.connect() as client:
        described = await client.admin.describe_cluster()
        # side by side: each waits for brokers that do not answer
        told, nodes, states = await asyncio.gather(
            broker_reasons(client), client.admin.describe_raft(), client.admin.describe_partitions(unhealthy_only=True)
        )
    found: list[tuple[str, str, str]] = []
    if described.controller is None:
        why = "no broker leads the metadata: nothing can be changed, no leader can be elected"
        found.append(("cluster", codes.NO_CONTROLLER, why))
    found += _of_brokers(told, {broker.broker_id for broker in described.brokers if broker.fenced})
    registered = {broker.broker_id for broker in described.brokers}
    found += [
        (f"broker {row['node']}", codes.VOTER_MISSING, row["error"]["message"])
        for row in node_rows(nodes)
        if row["error"] is not None and row["node"] not in registered
    ]
    for state in states:
        found += [(f"{state.topic}-{state.partition}", problem.kind, problem.reason) for problem in state.problems]
    return found


async def broker_reasons(client: Client) -> dict[int, list[tuple[str, str]]]:
    """For every broker (code, why) of what needs attention. An older one, that gives no codes, is asked as it can."""
    answers = await client.admin.describe_brokers()
    told: dict[int, list[tuple[str, str]]] = {}
    for broker, answer in answers.items():
        if isinstance(answer, FlyqError):
            told[broker] = [(codes.BROKER_UNREACHABLE, answer.message)]
        else:
            told[broker] = [(reason.code, reason.text) for reason in answer.reasons]
    older = [broker for broker, answer in answers.items() if isinstance(answer, UnknownApi)]
    if older:
        plain = await client.admin.describe_health(raise_errors=False)
        told |= {broker: [(codes.NOT_TOLD, reason) for reason in plain.get(broker, [])] for broker in older}
    return told


def _of_brokers(told: Mapping[int, list[tuple[str, str]]], fenced: set[int]) -> list[tuple[str, str, str]]:
    """What metadata and each broker say of it."""
    found: list[tuple[str, str, str]] = []
    for broker in sorted({*told, *fenced}):
        if broker in fenced:
            why = "it is fenced: its heartbeats do not arrive, it leads nothing"
            found.append((f"broker {broker}", codes.BROKER_FENCED, why))
        found += [(f"broker {broker}", code, reason) for code, reason in told.get(broker, [])]
    return found
