"""`flyq admin backup compare`: check that a cluster and a backup have the same contents."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import click

from flyq.backup.catalog import default_backup
from flyq.backup.operations import opened
from flyq.cli.common.options import format_option, target_options
from flyq.cli.common.output import JSON, Column, emit_json, emit_table, note
from flyq.cli.state.backup_comparison import BackupComparison, Difference
from flyq.program.exit_codes import EXIT_CODES, FAILED, OK
from flyq.program.runtime import Target

if TYPE_CHECKING:
    from flyq.client.api import Client

_COLUMNS = Column("KIND", "kind"), Column("NAME", "name"), Column("DIFFERENCE", "message")


@click.command(epilog=EXIT_CODES)
@click.argument("path", metavar="LOCATION")
@click.option("--backup", "backup_id", metavar="ID", help="Use this backup.  [default: the one that a restore uses]")
@format_option
@target_options
def compare(path: str, backup_id: str | None, form: str, target: Target) -> int:
    """Compare a backup with the cluster that made it or was restored from it.

    Requires a superuser, and changes nothing. Exits with 1 if topics, log ends or group offsets differ. On the cluster
    that made the backup, it also checks transactions, settings and access.

    \b
    Examples:
      flyq admin backup compare /backups/flyq
    """

    async def run(client: Client) -> tuple[str, list[Difference]]:
        async with opened(path, on_retry=_warn) as directory:
            if backup_id is None:
                manifest, warnings = await asyncio.to_thread(default_backup, directory)
                for warning in warnings:
                    _warn(warning)
            else:
                manifest = await asyncio.to_thread(directory.read_backup, backup_id)
            return manifest.backup_id, await BackupComparison(client, directory, manifest).run()

    compared, differences = target.run(run)
    rows = [difference._asdict() for difference in differences]
    if form == JSON:
        emit_json({"backup_id": compared, "differences": rows})
    elif rows:
        emit_table(rows, _COLUMNS)
        print(f"the cluster differs from backup {compared}")
    else:
        print(f"the cluster matches backup {compared}")
    return FAILED if rows else OK


def _warn(message: str) -> None:
    note(f"flyq: warning: {message}")
