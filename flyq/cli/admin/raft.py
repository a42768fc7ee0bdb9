"""`flyq admin raft`: metadata quorum status and leadership transfer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from flyq.cli.common.exit_codes import EXIT_CODES
from flyq.cli.common.options import change_options, confirm, format_option, with_client
from flyq.cli.common.output import Column, emit, yes_no
from flyq.cli.common.results import Results, error_document
from flyq.model.errors import FlyqError, NotAvailable

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.model.messages.cluster import DescribeRaftResponse


@click.group(epilog=EXIT_CODES)
def raft() -> None:
    """Inspect the metadata quorum and move its leader."""


@raft.command("status", epilog=EXIT_CODES)
@format_option
@with_client
async def status(client: Client, form: str) -> None:
    """Show the state that each Raft node reports.

    A node that does not respond has an error in its row. DIFFERS FROM lists the nodes that had different metadata at
    the same index.
    """
    rows = node_rows(await client.admin.describe_raft())
    columns = (
        Column("NODE", "node", number=True),
        Column("ROLE", "role"),
        Column("LEADER", "leader", number=True),
        Column("TERM", "term", number=True),
        Column("COMMIT", "commit", number=True),
        Column("APPLIED", "applied", number=True),
        Column("LAST", "last", number=True),
        Column("BEHIND", "behind", number=True),
        Column("SNAPSHOT", "base", number=True),
        Column("VOTES", "votes", yes_no),
        Column("DIFFERS FROM", "differs_from", lambda nodes: ",".join(map(str, nodes)) or "-"),
        Column("ERROR", "error", lambda error: str(error["message"])),
    )
    emit(form, {"nodes": rows}, rows, columns)


def node_rows(found: dict[int, DescribeRaftResponse | FlyqError]) -> list[dict[str, Any]]:
    """Build a row for each Raft node, including voters that never registered.

    `behind` is the number of entries that the node lacks, according to the leader.
    """
    answers = {node: answer for node, answer in found.items() if not isinstance(answer, FlyqError)}
    leading = [answer for answer in answers.values() if answer.role == "leader"]
    leader = max(leading, key=lambda answer: answer.term, default=None)
    matched = {each.node_id: each.matched for each in (*leader.voters, *leader.observers)} if leader else {}
    voters = {voter.node_id for answer in answers.values() for voter in answer.voters}
    rows = []
    for node in sorted(voters | set(found)):
        answer = answers.get(node)
        error = found.get(node)
        has = matched.get(node, -1)
        rows.append(
            {
                "node": node,
                "role": answer.role if answer else None,
                "leader": answer.leader if answer else None,
                "term": answer.term if answer else None,
                "commit": answer.commit if answer else None,
                "applied": answer.applied if answer else None,
                "last": answer.last if answer else None,
                "base": answer.base if answer else None,
                "behind": leader.last - has if leader is not None and has >= 0 else None,
                "votes": answer.full if answer else None,
                "lease": answer.has_lease if answer else None,
                "pending_proposals": answer.pending_proposals if answer else None,
                "writer_stalled": answer.writer_stalled if answer else None,
                "differs_from": answer.differs_from if answer else None,
                "error": error_document(error) if isinstance(error, FlyqError) else _never(node, found),
            }
        )
    return rows


def _never(node: int, found: dict[int, DescribeRaftResponse | FlyqError]) -> dict[str, Any] | None:
    return (
        None
        if node in found
        else error_document(NotAvailable("the broker is listed in cluster.brokers but has never joined"))
    )


@raft.command("transfer", epilog=EXIT_CODES)
@click.argument("node", type=click.IntRange(0), required=False)
@change_options
@with_client
async def transfer(client: Client, node: int | None, dry_run: bool, yes: bool, form: str) -> int:
    """Transfer Raft leadership.

    The target is NODE, or by default the most up-to-date node. No data is lost; metadata changes wait for the
    election.
    """
    results = Results()
    if not dry_run:
        confirm("Transfer Raft leadership?", yes=yes)
    timeout_ms = min(10_000, client.settings.request_timeout_ms)
    done = await client.admin.transfer_raft(node, timeout_ms=timeout_ms, validate_only=dry_run)
    error = None
    if node is not None and done.leader != node:
        error = NotAvailable(
            f"broker {done.leader} became the Raft leader instead of {node}; see flyq admin raft status"
        )
    word = "unchanged" if done.before == done.leader else "would move" if dry_run else "moved"
    results.add("raft", word, error, before=done.before, leader=done.leader)
    return results.finish(form)
