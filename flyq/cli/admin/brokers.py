"""`flyq admin brokers`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from flyq.cli.common.exit_codes import EXIT_CODES
from flyq.cli.common.options import format_option, parse_numbers, target_options
from flyq.cli.common.output import JSON, Column, emit, emit_json
from flyq.cli.common.runtime import Target, run_async
from flyq.model.errors import UnknownBroker

if TYPE_CHECKING:
    from flyq.model.messages.cluster import BrokerDescription, DescribeClusterResponse


@click.group(epilog=EXIT_CODES)
def brokers() -> None:
    """List and describe brokers."""


@brokers.command("list", epilog=EXIT_CODES)
@format_option
@target_options
def list_brokers(target: Target, form: str) -> None:
    """List brokers with address, state and leader count."""

    async def work() -> DescribeClusterResponse:
        async with target.connect() as client:
            return await client.admin.describe_cluster()

    found = run_async(work())
    rows = [broker_row(broker, found.controller) for broker in found.brokers]
    columns = (
        Column("BROKER", "broker", number=True),
        Column("HOST", "host"),
        Column("PORT", "port", number=True),
        Column("RACK", "rack"),
        Column("STATE", "fenced", lambda on: "fenced" if on else "live"),
        Column("CONTROLLER", "controller", lambda on: "yes" if on else ""),
        Column("LEADS", "leads", number=True),
        Column("REPLICAS", "replicas", number=True),
        Column("IN SYNC", "in_sync", number=True),
    )
    emit(form, {"brokers": rows}, rows, columns)


def broker_row(broker: BrokerDescription, controller: int | None) -> dict[str, Any]:
    return {
        "broker": broker.broker_id,
        "host": broker.host,
        "port": broker.port,
        "rack": broker.rack,
        "controller": broker.broker_id == controller,
        "fenced": broker.fenced,
        "leads": broker.leads,
        "replicas": broker.replicas,
        "in_sync": broker.in_sync,
    }


@brokers.command("describe", epilog=EXIT_CODES)
@click.argument("ids", nargs=-1, metavar="[ID]...")
@format_option
@target_options
def describe_brokers(target: Target, ids: tuple[str, ...], form: str) -> None:
    """Describe brokers.

    Shows addresses, incarnation, feature level, partitions and health problems. ID can be a range, such as 1-3.
    """
    wanted = parse_numbers(",".join(ids), "ID") if ids else None
    rows = run_async(_describe(target, wanted))
    if form == JSON:
        emit_json({"brokers": rows})
        return
    for row in rows:
        facts = [{"what": key.replace("_", " "), "value": _shown(value)} for key, value in row.items()]
        emit(form, {}, facts, (Column(f"BROKER {row['broker']}", "what"), Column("", "value")))
        print()


async def _describe(target: Target, wanted: list[int] | None) -> list[dict[str, Any]]:
    async with target.connect() as client:
        found = await client.admin.describe_cluster()
        known = {broker.broker_id: broker for broker in found.brokers}
        missing = [broker for broker in wanted or () if broker not in known]
        if missing:
            raise UnknownBroker(f"there is no broker {missing[0]}; known brokers: {', '.join(map(str, sorted(known)))}")
        health = await client.admin.describe_health(raise_errors=False)
    return [
        {
            **broker_row(broker, found.controller),
            "incarnation": broker.incarnation,
            "level": broker.level,
            "endpoints": {name: f"{at.host}:{at.port}" for name, at in sorted(broker.endpoints.items())},
            "reasons": health.get(broker.broker_id, []),
        }
        for broker in found.brokers
        if wanted is None or broker.broker_id in wanted
    ]


def _shown(value: Any) -> Any:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return ", ".join(f"{name} {at}" for name, at in value.items()) or "-"
    if isinstance(value, list):
        return "; ".join(value) or "-"
    return value if value != "" else "-"
