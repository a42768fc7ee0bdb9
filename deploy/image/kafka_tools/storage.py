"""`kafka-storage random-uuid` and `format`, which start scripts run before they launch the broker."""

from __future__ import annotations

import secrets
from collections.abc import Sequence

from kafka_tools.arguments import JavaParser, parse_subcommand
from kafka_tools.output import out


async def run(arguments: Sequence[str]) -> None:
    if "random-uuid" in arguments[:1]:
        parse_subcommand(JavaParser("kafka-storage random-uuid"), "random-uuid", arguments)
        out(_random_uuid())
        return
    parser = JavaParser("kafka-storage format")
    for names in (("--cluster-id", "-t"), ("--config", "-c"), ("--release-version", "-r")):
        parser.add_argument(*names)
    for names in (("--ignore-formatted", "-g"), ("--standalone", "-s")):
        parser.add_argument(*names, action="store_true")
    parse_subcommand(parser, "format", arguments)
    out("Nothing was formatted: FlyQ prepares its data directory when it starts.")


def _random_uuid() -> str:
    while (text := secrets.token_urlsafe(16)).startswith("-"):  # it would look like an option
        pass
    return text
