"""`flyq admin cluster health`."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

import click

from flyq.cli.common.leader_reports import leader_reports
from flyq.cli.common.options import format_option, with_admin
from flyq.cli.common.output import Column, emit, note
from flyq.cli.state.hidden_topics import count_hidden_topics
from flyq.health import codes
from flyq.health.checks.partitions import hidden_problem
from flyq.health.facts import BrokerFacts, Facts
from flyq.health.finding import Finding
from flyq.health.report import BROKER_NOTICES, CLUSTER, QUEUE_LIMITS, report
from flyq.model.errors import FlyqError
from flyq.model.settings.topic_config import IMPORT_TEXT
from flyq.model.standby import STANDBY_TEXT
from flyq.program.exit_codes import EXIT_CODES, OK, UNHEALTHY

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient


@click.command("health", epilog=EXIT_CODES)
@click.option("--strict", is_flag=True, help="Also fail on a growing backlog or a plugin's failed call.")
@format_option
@with_admin
async def health(client: AdminClient, strict: bool, form: str) -> int:
    """Check cluster health.

    If the cluster is unhealthy, prints every reason and exits with 10.
    """
    facts = await collect(client)
    result, warnings = report(facts, CLUSTER), report(facts, BROKER_NOTICES).findings
    rows = [finding.reason() for finding in (*result.problems, *(warnings if strict else ()))]
    for finding in () if strict else warnings:
        _warn(finding)
    _note_transitions(facts)
    columns = (Column("WHAT", "what"), Column("REASON", "reason"), Column("RUNBOOK", "code"))
    if rows or form == "json":
        emit(form, {"healthy": not rows, "reasons": rows}, rows, columns)
    else:
        print("healthy")
    if not rows:  # only a warning, because failing jobs must not hold up a rolling restart
        queues = Facts(queues=(await leader_reports(client, queues=True)).queues)
        for finding in report(queues, QUEUE_LIMITS).problems:
            _warn(finding)
    return UNHEALTHY if rows else OK


async def collect(client: AdminClient) -> Facts:
    """Collect what the view of the cluster needs. Raises `FlyqError` if no broker responds."""
    admin = client.admin
    facts = Facts(cluster=(cluster := await admin.describe_cluster()))
    # Run concurrently, because each call may wait for unresponsive brokers.
    brokers, nodes, facts.partitions = await asyncio.gather(
        admin.describe_brokers(), admin.describe_raft(), admin.describe_partitions(unhealthy_only=True)
    )
    facts.brokers = {number: BrokerFacts.of(response) for number, response in brokers.items()}
    facts.raft = {node: status for node, status in nodes.items() if not isinstance(status, FlyqError)}
    if cluster.controller is None or hidden_problem(cluster, facts.partitions):
        with suppress(FlyqError) if cluster.controller is None else nullcontext():
            facts.listed_topics = await admin.list_topics()
            # The counts can also differ because a partition has recovered between the two requests.
            facts.hidden_topics = await count_hidden_topics(admin, cluster, facts.listed_topics)
    return facts


def _warn(finding: Finding) -> None:
    note(f"flyq: warning: {finding.what}: {finding.seen}; see {codes.runbook(finding.code)}")


def _note_transitions(facts: Facts) -> None:
    """Mention the partitions that are being moved or filled, which leaves the cluster healthy."""
    if facts.cluster is not None and facts.cluster.reassigning:
        note(f"{facts.cluster.reassigning} partition(s) are being reassigned")
    problems = {(problem.kind, state.topic) for state in facts.partitions for problem in state.problems}
    for topic in sorted(topic for code, topic in problems if code == codes.IMPORTING):
        note(f"topic {topic} is {IMPORT_TEXT}")
    if standby := sum(code == codes.STANDBY for code, _ in problems):
        note(f"each of {standby} topic(s) is {STANDBY_TEXT}")
