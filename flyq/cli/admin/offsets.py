"""`flyq admin partitions list-offsets` and `delete-records`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.admin.previews import describe_time, preview_deletion
from flyq.cli.common.options import (
    confirm,
    dry_run_option,
    format_option,
    numbers_option,
    parse_numbers,
    regex_option,
    target_options,
    topics_argument,
    yes_option,
)
from flyq.cli.common.output import Column, emit, note
from flyq.cli.common.results import Results
from flyq.cli.common.runtime import Target, run_async
from flyq.cli.consume.command import find_partitions
from flyq.cli.consume.offset_spec import From, parse_offset_spec
from flyq.cli.root import EXIT_CODES
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.names import check_changeable
from flyq.model.times import parse_time_ms

if TYPE_CHECKING:
    from flyq.client.api import Client


@click.command("list-offsets", epilog=EXIT_CODES)
@topics_argument
@numbers_option
@click.option("--at", metavar="TIME", help="Also the first offset that is not older than TIME.")
@regex_option
@format_option
@target_options
def list_offsets(
    target: Target, names: tuple[str, ...], numbers: str | None, at: str | None, regex: bool, form: str
) -> None:
    """Print the first offset, the high watermark and the log end of partitions."""
    at_ms = None if at is None else parse_time_ms(at.removeprefix("@"), SystemClock().wall_ms())
    if not names:
        names, regex = (".*",), True
    rows = run_async(_offsets(target, names, parse_numbers(numbers), at_ms, regex=regex))
    columns = [
        Column("TOPIC", "topic"),
        Column("PARTITION", "partition", number=True),
        Column("FIRST", "log_start_offset", number=True),
        Column("HIGH WATERMARK", "high_watermark", number=True),
        Column("LOG END", "log_end_offset", number=True),
    ]
    if at_ms is not None:
        columns.append(Column("AT TIME", "offset_at_time", number=True))
    emit(form, {"partitions": rows}, rows, columns)


async def _offsets(
    target: Target, names: Sequence[str], numbers: list[int] | None, at_ms: int | None, *, regex: bool
) -> list[dict[str, Any]]:
    async with target.connect() as client:
        tps = await find_partitions(client, names, numbers, regex=regex)
        admin = client.admin
        low, high, end = [await admin.list_offsets(dict.fromkeys(tps, at)) for at in ("earliest", "latest", "log_end")]
        timed = {} if at_ms is None else await admin.list_offsets(dict.fromkeys(tps, at_ms))
    return [
        {
            "topic": tp.topic,
            "partition": tp.partition,
            "log_start_offset": low[tp].offset,
            "high_watermark": high[tp].offset,
            "log_end_offset": end[tp].offset,
            "offset_at_time": timed[tp].offset if tp in timed and timed[tp].offset >= 0 else None,
        }
        for tp in tps
    ]


# -- delete records ---------------------------------------------------------------------------------------


@click.command("delete-records", epilog=EXIT_CODES)
@click.argument("topic")
@click.option(
    "-o", "--before", required=True, metavar="WHERE", help="Delete what is before: an offset N, end, or @TIME."
)
@numbers_option
@dry_run_option
@yes_option
@format_option
@target_options
def delete_records(
    target: Target, topic: str, before: str, numbers: str | None, dry_run: bool, yes: bool, form: str
) -> int:
    """Delete the oldest records of a topic's partitions."""
    spec = parse_offset_spec(before, SystemClock().wall_ms())
    if spec.kind not in (From.OFFSET, From.END, From.TIME) or spec.until_ms is not None:
        raise UsageError("-o takes an offset N, end, or @TIME here")
    chosen = parse_numbers(numbers)
    check_changeable(topic)

    async def work() -> Results:
        async with target.connect() as client:
            tps = await find_partitions(client, [topic], chosen, regex=False)
            before = await _before(client, tps, spec.kind, spec.value)
            if spec.kind is From.TIME:
                note(f"{topic}: the cutoff is {describe_time(spec.value)}")
            await preview_deletion(client, topic, before)
            if not dry_run:
                confirm(f"Delete the oldest records of {len(tps)} partitions of {topic}?", yes=yes)
            results = Results()
            for tp, offset in before.items():
                await _delete(client, tp, offset, results, target.settings.timeout_ms, dry_run=dry_run)
            return results

    return run_async(work()).finish(form)


async def _before(client: Client, tps: Sequence[TopicPartition], kind: From, value: int) -> dict[TopicPartition, int]:
    """The first offset to keep of each partition."""
    if kind is From.OFFSET:
        return dict.fromkeys(tps, value)
    ends = await client.admin.list_offsets(dict.fromkeys(tps, "latest"))
    timed = ends if kind is From.END else await client.admin.list_offsets(dict.fromkeys(tps, value))
    return {tp: timed[tp].offset if timed[tp].offset >= 0 else ends[tp].offset for tp in tps}


async def _delete(
    client: Client, tp: TopicPartition, offset: int, results: Results, timeout_ms: int, *, dry_run: bool
) -> None:
    if dry_run:
        results.add(str(tp), "would be cut", before_offset=offset)
        return
    try:
        start = (await client.admin.delete_records({tp: offset}, timeout_ms=timeout_ms))[tp]
    except FlyqError as error:
        results.add(str(tp), "cut", error, log_start_offset=None)
    else:
        results.add(str(tp), "cut", log_start_offset=start)
