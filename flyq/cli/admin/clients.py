"""`flyq admin clients`: find out who writes and reads."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.common.options import format_option, wide_option, with_admin
from flyq.cli.common.output import Column, emit, note, short_seconds, to_dict
from flyq.model.messages.clients import DEFAULT_LIMIT, MAX_LIMIT, ClientInfo, ClientTraffic
from flyq.model.reports.client_list import omissions
from flyq.model.units import format_size
from flyq.program.exit_codes import EXIT_CODES, OK, PARTLY_FAILED

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient

_MAX_TOPICS = 3
_FULL_TABLE_WIDTH = 160
_TITLES = ("CLIENT ID", "USER", "ADDRESS", "LIBRARY", "AGE", "STATE")
_OPTIONAL_TITLES = ("WRITES", "READS", "THROTTLED", "LAST ERROR")


@click.group(epilog=EXIT_CODES)
def clients() -> None:
    """Show who writes and reads."""


@clients.command("list", epilog=EXIT_CODES)
@click.option("--topic", metavar="TOPIC", help="Only the clients of this topic, and only their use of it.")
@click.option(
    "--limit", type=click.IntRange(1, MAX_LIMIT), default=DEFAULT_LIMIT, show_default=True, help="Clients to show."
)
@format_option
@wide_option
@with_admin
async def list_(client: AdminClient, topic: str | None, limit: int, form: str, wide: bool) -> int:
    """List the FlyQ, Kafka and HTTP clients of all brokers, busiest first.

    Clients that left in the last ten minutes are included. Connections with the same user, client id, host and library
    are one client. The address is that of its latest write, or else of its latest read. In a pipe, the number of
    open connections needs --wide.
    """
    found = await client.admin.list_clients(topic, limit=limit)
    rows, columns = table(found.clients, wide=wide)
    document = {"clients": [to_dict(info) for info in found.clients]} | omissions(found)
    emit(form, document, rows, columns)
    if found.clients_left_out:
        advice = "raise --limit or use --topic" if len(rows) == limit < MAX_LIMIT else "use --topic"
        note(f"flyq: the list is cut at {len(rows)}, with at least {found.clients_left_out} more; {advice}")
    if found.overflowed:
        note("flyq: warning: the list is incomplete: a broker had more recent clients or topics than it can remember")
    for broker, error in found.unavailable_brokers.items():
        note(f"flyq: warning: the clients of broker {broker} are missing: {error.message}")
    return PARTLY_FAILED if found.unavailable_brokers else OK


def table(infos: list[ClientInfo], *, wide: bool = False) -> tuple[list[dict[str, Any]], list[Column]]:
    """Return the rows and columns. A narrow terminal gets three columns, because ten would split every word."""
    rows = [_row(info) for info in infos]
    titles = [*_TITLES, *(title for title in _OPTIONAL_TITLES if any(row[title] for row in rows))]
    if wide:
        titles.insert(len(_TITLES), "CONNECTIONS")
    if sys.stdout.isatty() and _terminal_width() < _FULL_TABLE_WIDTH:
        titles = ["CLIENT ID", "CONNECTION", "ACTIVITY"]
        for row in rows:
            row["CONNECTION"] = "{USER} at {ADDRESS}, {LIBRARY}, age {AGE}, {STATE}".format_map(row)
            if row["CONNECTIONS"] > 1:
                row["CONNECTION"] += f" ({row['CONNECTIONS']} connections)"
            row["ACTIVITY"] = "; ".join(f"{it.lower()}: {row[it]}" for it in _OPTIONAL_TITLES if row[it]) or None
    return rows, [Column(title, title) for title in titles]


def _terminal_width() -> int:
    from rich.console import Console  # slow to import, and not needed for JSON

    return Console().width


def _row(info: ClientInfo) -> dict[str, Any]:
    latest = min(info.writes or info.reads, key=lambda traffic: traffic.idle_ms, default=None)
    library = f"{info.library or 'unknown'} {info.version}".strip()
    delay, error = info.throttling, info.last_error
    subject = f" of {error.topic}" if error and error.topic else ""
    return {
        "CLIENT ID": info.client_id or None,
        "USER": info.user.removeprefix("User:"),
        "ADDRESS": latest.address if latest else info.host,
        "LIBRARY": library if info.library == info.protocol else f"{library} ({info.protocol})",
        "AGE": short_seconds(info.age_ms / 1000),
        "STATE": "connected" if info.left_ms is None else f"left {_ago(info.left_ms)}",
        "CONNECTIONS": info.connections,
        "WRITES": _topics(info.writes, info.topics_truncated),
        "READS": _topics(info.reads, info.topics_truncated),
        "THROTTLED": delay and f"{delay.quota}, {_ago(delay.ago_ms)}",
        "LAST ERROR": error and f"{error.name} in {error.operation}{subject}, {_ago(error.ago_ms)}",
    }


def _topics(topics: list[ClientTraffic], is_truncated: bool) -> str | None:
    parts = [f"{traffic.topic} ({_amount(traffic)})" for traffic in topics[:_MAX_TOPICS]]
    if len(topics) > _MAX_TOPICS:
        parts.append(f"{'at least ' if is_truncated else ''}{len(topics) - _MAX_TOPICS} more")
    return ", ".join(parts) or None


def _amount(traffic: ClientTraffic) -> str:
    if not traffic.bytes_per_second:
        return f"{format_size(traffic.bytes)}, {_ago(traffic.idle_ms)}"
    text, records = f"{format_size(traffic.bytes_per_second)}/s", traffic.records_per_second
    return text if records is None else f"{text}, {records:.{0 if records >= 10 else 2}f} records/s"


def _ago(ms: int) -> str:
    return f"{short_seconds(ms / 1000)} ago"
