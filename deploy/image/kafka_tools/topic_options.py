"""Checks and converts the options of `kafka-topics`. No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence

from flyq.kafka.tables.topics import NewConfig, NewTopic
from kafka_tools.arguments import Options
from kafka_tools.errors import ToolError, illegal_argument

_ACTIONS = {
    "list": ("exclude-internal",),
    "describe": ("exclude-internal", "if-exists"),
    "create": ("partitions", "replication-factor", "config", "if-not-exists"),
    "delete": ("if-exists",),
}
"""The options that only some actions take."""
_OPTIONS = {
    "bootstrap-server": "HOST:PORT",
    "command-config": "FILE",
    **dict.fromkeys(_ACTIONS, ""),
    "topic": "TOPIC",
    "partitions": "COUNT",
    "replication-factor": "COUNT",
    "config": "KEY=VALUE",
    **dict.fromkeys(("if-not-exists", "if-exists", "exclude-internal"), ""),
}
_MAX_REPLICATION_FACTOR = 32_767
_JAVA_CHARACTER_CLASS = re.compile(r"\[\^?\]?(?:\\.|[^\]\\])*(?:\[|&&)")
"""Unions and intersections, which Python would read as other characters."""


def parse_options(arguments: Sequence[str]) -> tuple[str, Options]:
    """Return the action and the options. Raises `ToolError` or `Unsupported`."""
    options = Options("kafka-topics", _OPTIONS, arguments)
    actions = [action for action in _ACTIONS if action in options]
    if len(actions) != 1:
        raise ToolError("Command must include exactly one action: --list, --describe, --create or --delete")
    [action] = actions
    if "bootstrap-server" not in options:
        raise ToolError("--bootstrap-server must be specified")
    if action in ("create", "delete"):
        options.required("topic")
    if action == "describe" and "if-exists" in options and "topic" not in options:
        raise ToolError("--topic is required to describe a topic with --if-exists")
    for name in (name for names in _ACTIONS.values() for name in names):
        if name in options and name not in _ACTIONS[action]:
            raise ToolError(f'Option "[{name}]" can\'t be used with option "[{action}]"')
    return action, options


def new_topic(options: Options) -> NewTopic:
    """Return the topic for `--create`. Raises `ToolError`."""
    partitions, factor = options.integer("partitions"), options.integer("replication-factor")
    if factor is not None and not 1 <= factor <= _MAX_REPLICATION_FACTOR:
        raise illegal_argument(f"The replication factor must be between 1 and {_MAX_REPLICATION_FACTOR} inclusive")
    if partitions is not None and partitions < 1:
        raise illegal_argument("The partitions must be greater than 0")
    configs = dict(map(_config, options.all("config")))
    settings = [NewConfig(*config) for config in configs.items()]
    return NewTopic(options.required("topic"), partitions or -1, factor or -1, configs=settings)


def _config(text: str) -> tuple[str, str]:
    parts = [part.strip() for part in text.split("=")]
    if len(parts) != 2 or not parts[1]:
        raise illegal_argument(
            'requirement failed: Invalid topic config: all configs to be added must be in the format "key=val".'
        )
    return parts[0], parts[1]


def topic_pattern(text: str | None) -> re.Pattern[str]:
    """Compile `--topic` as Kafka does: a comma separates alternatives. Raises `ToolError`."""
    pattern = ".*" if text is None else text.strip().replace(",", "|").replace(" ", "").strip("\"'")
    if _JAVA_CHARACTER_CLASS.search(pattern):
        raise ToolError(f"{pattern} has [ or && in a character class, which FlyQ's image does not support")
    try:
        return re.compile(pattern)
    except (re.error, OverflowError):
        raise ToolError(f"{pattern} is an invalid regex.", "java.lang.RuntimeException") from None
