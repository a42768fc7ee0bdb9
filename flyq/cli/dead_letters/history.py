"""`flyq dead-letters history`: the receipts of a dead-letter topic."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from flyq.cli.common.options import format_option, with_admin
from flyq.cli.common.output import Column, emit, to_dict
from flyq.model.inputs.times import format_time_ms
from flyq.model.reports.limits import abbreviate
from flyq.program.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient

_COLUMNS = (
    Column("TIME", "time_ms", format_time_ms),
    Column("USER", "user"),
    Column("ACTION", "action"),
    Column("LETTERS", "ids", abbreviate),
    Column("REASON", "reason"),
)


@click.command(epilog=EXIT_CODES)
@click.argument("topic")
@click.option("-n", "--count", type=click.IntRange(1), default=100, show_default=True, help="Receipts to show.")
@format_option
@with_admin
async def history(client: AdminClient, topic: str, count: int, form: str) -> None:
    """List who replayed or discarded letters of TOPIC, the newest first."""
    rows = list(map(to_dict, await client.admin.dead_letter_history(topic, limit=count)))
    emit(form, {"receipts": rows}, rows, _COLUMNS)
