"""`flyq admin groups jobs`: list a queue's running and retrying jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from flyq.cli.common.exit_codes import EXIT_CODES
from flyq.cli.common.group_names import group_bytes
from flyq.cli.common.options import format_option, with_client
from flyq.cli.common.output import JSON, PARTITION_ID_COLUMNS, Column, emit, note, short_seconds
from flyq.cli.common.results import Results
from flyq.model.messages.share import MAX_LISTED_JOBS
from flyq.model.queue_jobs import LISTED_STATES, jobs_document

if TYPE_CHECKING:
    from flyq.client.api import Client

_LEADER_TIMEOUT_SECONDS = 5.0
"""An offline partition must not delay the list of the others for long."""
_COLUMNS = (
    *PARTITION_ID_COLUMNS,
    Column("OFFSET", "offset", number=True),
    Column("STATE", "state"),
    Column("ATTEMPT", "attempt", number=True),
    Column("AGE", "age", number=True),
    Column("RETRY IN", "retry_in_ms", lambda ms: short_seconds(ms / 1000), number=True),
    Column("CLIENT", "client_id"),
    Column("HOST", "host"),
    Column("MEMBER", "member"),
)


@click.command(epilog=EXIT_CODES)
@click.argument("name", metavar="GROUP")
@click.option("--state", type=click.Choice(LISTED_STATES), help="Show only the jobs in this state.")
@click.option(
    "--limit",
    type=click.IntRange(1, MAX_LISTED_JOBS),
    default=100,
    show_default=True,
    help="Show at most this many jobs.",
)
@format_option
@with_client
async def jobs(client: Client, name: str, state: str | None, limit: int, form: str) -> int:
    """List a queue's running and retrying jobs.

    AGE is the time in that state, and > marks a lower bound. A retrying job shows its last attempt and worker.
    """
    timeout_ms = round(1000 * client._require_open_cluster().link_wait(_LEADER_TIMEOUT_SECONDS))
    found = await client.admin.queue_jobs(
        group_bytes(name), state=state, limit=limit, timeout_ms=timeout_ms, raise_errors=False
    )
    document, results = jobs_document(found), Results()
    rows = [
        row | {"age": ("" if row["age_is_exact"] else ">") + short_seconds(row["age_ms"] / 1000)}
        for row in document["jobs"]
    ]
    emit(form, document, rows, _COLUMNS)
    if form != JSON and found.total > len(rows):
        note(f"showing {len(rows):,} of {found.total:,} jobs; see --limit and --state")
    for tp, error in found.errors.items():
        results.add(str(tp), "listed", error)
    return results.report_errors()
