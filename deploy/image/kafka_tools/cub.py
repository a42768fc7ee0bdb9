"""`cub kafka-ready`, from Confluent's images."""

from __future__ import annotations

import asyncio
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from contextlib import suppress

from flyq.kafka_import.source.apis import METADATA
from flyq.model.errors import FlyqError
from kafka_tools.admin import BROKERS_ONLY, Admin
from kafka_tools.arguments import parse_subcommand
from kafka_tools.errors import ToolError, Unsupported
from kafka_tools.settings import load_settings

_DELAY_SECONDS = 0.5


async def run(arguments: Sequence[str]) -> None:
    options, found = _parse(arguments), 0
    with Admin(load_settings(options.bootstrap_broker_list, options.config)) as admin, suppress(TimeoutError):
        async with asyncio.timeout(options.timeout):
            while True:
                try:
                    found = len((await admin.call_once(METADATA, BROKERS_ONLY)).brokers)
                except FlyqError as error:  # even a refused login, because the user may not exist yet
                    admin.warn(error)
                else:
                    if found >= options.expected_brokers:
                        return
                await asyncio.sleep(_DELAY_SECONDS)
    raise ToolError(f"Expected {options.expected_brokers} brokers but found only {found}.")


def _parse(arguments: Sequence[str]) -> Namespace:
    parser = ArgumentParser("cub kafka-ready")
    parser.add_argument("expected_brokers", type=int)
    parser.add_argument("timeout", type=int, help="in seconds")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("-b", "--bootstrap_broker_list", metavar="HOST:PORT")
    source.add_argument("-z", "--zookeeper_connect", help="refused, because FlyQ has no ZooKeeper")
    parser.add_argument("-c", "--config", metavar="FILE")
    parser.add_argument("-s", "--security-protocol", help="has no effect with -b")
    options = parse_subcommand(parser, "kafka-ready", arguments)
    if options.zookeeper_connect is not None:
        raise Unsupported("-z")
    return options
