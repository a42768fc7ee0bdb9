"""`flyq admin brokers demote`."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

import click

from flyq.cli.common.options import dry_run_option, format_option, option_duration_ms, with_admin
from flyq.cli.common.output import JSON, emit_json, note
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_NODE_ID
from flyq.model.reports.limits import abbreviate
from flyq.model.slow_broker import needs_demoted, suspension_text
from flyq.program.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from flyq.client.admin.admin import Admin
    from flyq.client.admin.client import AdminClient


@click.command(epilog=EXIT_CODES)
@click.argument("broker_id", metavar="ID", type=click.IntRange(0, MAX_NODE_ID))
@click.option("--cancel", is_flag=True, help="Return the broker, also after an automatic demotion.")
@click.option(
    "--suspend",
    metavar="DURATION",
    help="With --cancel, how long the broker is not demoted automatically; 0 ends that. Default: 1h if it was demoted.",
)
@dry_run_option
@format_option
@with_admin
async def demote(
    client: AdminClient, broker_id: int, cancel: bool, suspend: str | None, dry_run: bool, form: str
) -> None:
    """Take a broker out of the path of writes.

    The broker gives up its leaderships, and leaves each ISR in which min.insync.replicas other replicas remain, but at
    least two. It keeps replicating, and no data moves. The broker need not be reachable, and stays demoted after a
    restart.
    """
    suspend_ms = None if suspend is None else option_duration_ms("--suspend", suspend)
    changed = await client.admin.demote_broker(broker_id, cancel=cancel, validate_only=dry_run, suspend_ms=suspend_ms)
    if changed:
        result = ("would be " if dry_run else "") + ("returned" if cancel else "demoted")
    else:
        result = "is not demoted" if cancel else "is already demoted"
    if form == JSON:
        emit_json({"broker": broker_id, "result": result})
    else:
        print(f"broker {broker_id} {result}")
    if not cancel:
        with contextlib.suppress(FlyqError):  # the demotion has succeeded
            await _warn_where_needed(client.admin, broker_id)
    elif not dry_run:
        if changed:
            note("it leads again five minutes after it is in sync, or after flyq admin partitions elect-leaders")
        if changed or suspend_ms:
            with contextlib.suppress(FlyqError):
                await _note_suspension(client.admin, broker_id)


async def _note_suspension(admin: Admin, broker_id: int) -> None:
    """Print the suspension of automatic demotion that the cluster reports, if any."""
    for broker in (await admin.describe_cluster()).brokers:
        if broker.broker_id == broker_id and broker.suspension:
            note(suspension_text(broker))


async def _warn_where_needed(admin: Admin, broker_id: int) -> None:
    healthy = {
        broker.broker_id
        for broker in (await admin.describe_cluster()).brokers
        if not (broker.broker_id == broker_id or broker.demoted or broker.disk_full or broker.disk_stalled)
    }
    names = [
        f"{state.topic}-{state.partition}"
        for state in await admin.describe_partitions()
        if broker_id in state.isr and needs_demoted(len(healthy.intersection(state.isr)), state.min_insync)
    ]
    if names:
        note(
            f"flyq: warning: {len(names)} partition(s) have too few other in-sync replicas, so their writes still wait "
            f"for broker {broker_id}: {abbreviate(names)}"
        )
