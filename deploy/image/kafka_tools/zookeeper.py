"""`zookeeper-server-start`, which start scripts run before they launch the broker."""

from __future__ import annotations

from collections.abc import Sequence

from kafka_tools.output import out


async def run(arguments: Sequence[str]) -> None:
    out("ZooKeeper was not started: FlyQ does not need it.")
