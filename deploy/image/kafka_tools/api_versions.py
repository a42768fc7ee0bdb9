"""`kafka-broker-api-versions`"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from flyq.client.cluster.bootstrap import Address
from flyq.kafka.tables.metadata import MetadataBroker
from flyq.kafka_import.source.apis import METADATA
from flyq.model.errors import FlyqError
from kafka_tools.admin import BROKERS_ONLY, Admin, ToolConnection
from kafka_tools.api_names import API_NAMES
from kafka_tools.arguments import Options
from kafka_tools.errors import ToolError
from kafka_tools.output import out
from kafka_tools.settings import Settings, load_settings

_OPTIONS = {"bootstrap-server": "HOST:PORT", "command-config": "FILE"}


async def run(arguments: Sequence[str]) -> None:
    options = Options("kafka-broker-api-versions", _OPTIONS, arguments)
    settings = load_settings(options.required("bootstrap-server"), options.one("command-config"))
    with Admin(settings) as admin:
        try:
            metadata = await admin.call_once(METADATA, BROKERS_ONLY)  # unlike the other tools, this one does not wait
        except FlyqError as error:
            if not error.retriable:
                raise
            raise ToolError(f"Request METADATA failed on brokers [{', '.join(map(str, settings.bootstrap))}]") from None
    for report in await asyncio.gather(*(_report(broker, settings) for broker in metadata.brokers)):
        out(report)


async def _report(broker: MetadataBroker, settings: Settings) -> str:
    """As in Kafka, an advertised address that cannot be reached is reported, but does not change the exit code."""
    node = f"{broker.host}:{broker.port} (id: {broker.node_id} rack: {broker.rack or 'null'} isFenced: false)"
    try:
        address = Address(broker.host, broker.port)
        connection = await ToolConnection.open(address, settings.security, settings.request_timeout)
    except FlyqError as error:
        return f"{node} -> ERROR: {error.message}"
    connection.close()
    return f"{node} -> {format_versions(connection.versions)}"


def format_versions(versions: Mapping[int, range]) -> str:
    lines = []
    for key in sorted({*API_NAMES, *versions}):
        text = "UNSUPPORTED"
        if supported := versions.get(key):
            first, last = supported[0], supported[-1]
            text = str(first) if first == last else f"{first} to {last}"
            text += f" [usable: {last}]" if key in API_NAMES else ""
        lines.append(f"\t{API_NAMES.get(key, 'UNKNOWN')}({key}): {text}")
    return "(\n" + ",\n".join(lines) + "\n)"
