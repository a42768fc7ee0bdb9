"""`kafka-topics` with `--list`, `--create`, `--describe` or `--delete`."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from flyq.kafka.errors import Code
from flyq.kafka.tables import topics as t
from flyq.kafka.tables.metadata import MetadataRequest
from flyq.kafka_import.source.apis import METADATA, Api
from flyq.model.errors import FlyqError
from kafka_tools.admin import Admin, check
from kafka_tools.arguments import Options
from kafka_tools.descriptions import describe_topics
from kafka_tools.errors import ToolError, illegal_argument
from kafka_tools.output import log, out
from kafka_tools.settings import load_settings
from kafka_tools.topic_options import new_topic, parse_options, topic_pattern

_CREATE_TOPICS = Api(19, (5,), t.CreateTopicsResponse, True)
_DELETE_TOPICS = Api(20, (5,), t.DeleteTopicsResponse, True)
_NAME_WARNING = (
    "WARNING: Due to limitations in metric names, topics with a period ('.') or underscore ('_') could collide. "
    "To avoid issues it is best to use either, but not both."
)


async def run(arguments: Sequence[str]) -> None:
    action, options = parse_options(arguments)
    perform = {"list": _list, "create": _create, "describe": _describe, "delete": _delete}[action]
    with Admin(load_settings(options.one("bootstrap-server"), options.one("command-config"))) as admin:
        try:
            await perform(admin, options)
        except (ToolError, FlyqError) as error:
            out(f"Error while executing topic command : {error}")
            log("ERROR", f"{error.java_class}: {error}" if isinstance(error, ToolError) else str(error))
            sys.exit(1)


async def _list(admin: Admin, options: Options) -> None:
    out("\n".join(await _matching(admin, options)))


async def _create(admin: Admin, options: Options) -> None:
    topic = new_topic(options)
    if "." in topic.name or "_" in topic.name:
        out(_NAME_WARNING)
    request = t.CreateTopicsRequest([topic], _timeout_ms(admin))
    [result] = (await admin.call("createTopics", _CREATE_TOPICS, request)).topics
    if result.error_code == Code.TOPIC_ALREADY_EXISTS and "if-not-exists" in options:
        return
    check(result.error_code, result.error_message)
    out(f"Created topic {topic.name}.")


async def _describe(admin: Admin, options: Options) -> None:
    async for line in describe_topics(admin, await _existing(admin, options)):
        out(line)


async def _delete(admin: Admin, options: Options) -> None:
    if names := await _existing(admin, options):
        request = t.DeleteTopicsRequest(topic_names=names, timeout_ms=_timeout_ms(admin))
        for result in (await admin.call("deleteTopics", _DELETE_TOPICS, request)).responses:
            check(result.error_code, result.error_message)


async def _matching(admin: Admin, options: Options) -> list[str]:
    pattern = topic_pattern(options.one("topic"))
    metadata = await admin.call("listTopics", METADATA, MetadataRequest(None, allow_auto_topic_creation=False))
    return sorted(
        topic.name
        for topic in metadata.topics
        if topic.name and pattern.fullmatch(topic.name) and not (topic.is_internal and "exclude-internal" in options)
    )


async def _existing(admin: Admin, options: Options) -> list[str]:
    names = await _matching(admin, options)
    if not names and options.one("topic") and "if-exists" not in options:
        raise illegal_argument(f"Topic '{options.one('topic')}' does not exist as expected")
    return names


def _timeout_ms(admin: Admin) -> int:
    return int(admin.settings.request_timeout * 1000)
