"""`flyq top`: a live view of a cluster."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.common.exit_codes import EXIT_CODES
from flyq.cli.common.options import format_option, regex_option, target_options, usage_errors
from flyq.cli.common.output import JSON, emit_json
from flyq.cli.common.runtime import Target
from flyq.cli.top.sample import Sample, SampleRequest, take_sample
from flyq.cli.top.screen import print_once, room, screen
from flyq.cli.top.view import SORTS, THROUGHPUT, cut, view
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.model.units import parse_duration_ms

if TYPE_CHECKING:
    from flyq.client.api import Client

_ROWS_ONCE = 20
_SHORTEST_MS = 200
_MOST_POSITIONS = 500
"""Maximum number of group offsets whose time lag is looked up per poll."""
_SAMPLE_SECONDS = 15.0


@click.command(epilog=EXIT_CODES)
@click.argument("names", nargs=-1, metavar="[TOPIC]...")
@click.option("--interval", default="2s", show_default=True, metavar="DURATION", help="Polling interval.")
@click.option("--sort", type=click.Choice(SORTS), default=THROUGHPUT, show_default=True, help="Sort order.")
@click.option(
    "-n", "--rows", type=click.IntRange(1), help="Maximum rows per table.  [default: fit the screen; 20 with --once]"
)
@click.option("--once", is_flag=True, help="Print one snapshot and exit. Implied if standard output is not a terminal.")
@regex_option
@format_option
@target_options
def top(
    target: Target,
    names: tuple[str, ...],
    interval: str,
    sort: str,
    rows: int | None,
    once: bool,
    regex: bool,
    form: str,
) -> None:
    """Watch leaders, in-sync replicas, throughput and lag until Ctrl-C.

    Topics are sorted by write rate or by problems, and groups by lag. Unhealthy partitions are always shown;
    specify TOPICs to see all their partitions.
    """
    with usage_errors("--interval"):
        pause = max(_SHORTEST_MS, parse_duration_ms(interval)) / 1000
    watch = _Watch(SampleRequest(names, regex), sort, rows)
    if once or form == JSON or not sys.stdout.isatty() or os.environ.get("TERM") == "dumb":
        document = target.run(_once, watch, pause)
        if form == JSON:
            emit_json(document)
        else:
            print_once(document)
    else:
        target.run(_live, watch, pause)


class _Watch:
    def __init__(self, asked: SampleRequest, sort: str, rows: int | None) -> None:
        self.rows = rows
        self._asked = asked
        self._sort = sort
        self._last: Sample | None = None

    async def poll(self, client: Client, height: int | None) -> dict[str, Any]:
        """Return the next view; the first has no throughput. Raises `FlyqError` if no broker responds."""
        try:
            async with asyncio.timeout(_SAMPLE_SECONDS):
                now = await take_sample(client, self._asked)
        except TimeoutError:
            raise RequestTimedOut(f"the brokers did not respond within {_SAMPLE_SECONDS:g} s") from None
        whole = view(self._last, now, sort=self._sort, every_partition=bool(self._asked.topics))
        if height is None or self.rows is not None:
            most = dict.fromkeys(("topics", "partitions", "groups"), self.rows or _ROWS_ONCE)
        else:
            most = room(whole, height)
        document = cut(whole, most)
        await _add_lag_seconds(client, now, document["groups"])
        self._last = now
        return document


async def _add_lag_seconds(client: Client, now: Sample, rows: Sequence[dict[str, Any]]) -> None:
    """Fill in `lag_seconds` for the displayed groups only, because it requires reading records."""
    from flyq.cli.admin.groups.view import group_standings, lag_seconds, positions
    from flyq.cli.common.group_names import id_bytes
    from flyq.client.consumer.lag import OffsetLag

    names = {state.topic_id: state.topic for state in now.states}
    infos, left = [], _MOST_POSITIONS
    for row in rows:
        info = now.groups.get(id_bytes(row["group"]))
        if info is None or row["lag_records"] is None:
            continue
        if not row["lag_records"]:
            row["lag_seconds"] = 0.0
        elif len(info.offsets) <= left:
            infos.append(info)
            left -= len(info.offsets)
    found = await group_standings(client, infos, names)
    wall_ms = SystemClock().wall_ms()
    for row in rows:
        group = id_bytes(row["group"])
        info = now.groups.get(group)
        if row["lag_seconds"] is None and info in infos and info is not None:
            committed = [tp for tp, offset in positions(info, names).items() if offset >= 0]
            told = [found.get((group, tp)) for tp in committed]
            seconds = [lag_seconds(one if isinstance(one, OffsetLag) else None, wall_ms) for one in told]
            known = [value for value in seconds if value is not None]
            row["lag_seconds"] = max(known, default=0.0) if len(known) == len(seconds) else None


async def _once(client: Client, watch: _Watch, pause: float) -> dict[str, Any]:
    await watch.poll(client, None)
    await asyncio.sleep(pause)
    return await watch.poll(client, None)


async def _live(client: Client, watch: _Watch, pause: float) -> None:
    from rich.console import Console
    from rich.live import Live

    console = Console(highlight=False)
    loop = asyncio.get_running_loop()
    document = await watch.poll(client, console.height)
    with Live(screen(document), console=console, screen=True, auto_refresh=False) as live:
        soon = loop.time() + min(pause, 0.5)  # throughput needs a second sample
        while True:
            await asyncio.sleep(max(0.0, soon - loop.time()))
            soon = loop.time() + pause
            try:
                document, trouble = await watch.poll(client, console.height), ""
            except FlyqError as error:
                trouble = error.message
            live.update(screen(document, trouble), refresh=True)
