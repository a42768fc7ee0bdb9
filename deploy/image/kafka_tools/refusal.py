"""The message for a tool or option that the image does not provide."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.model.masking import mask
from kafka_tools.catalog import COMMANDS, TRANSLATED

_ZOOKEEPER_OPTIONS = {"--zookeeper": "--bootstrap-server", "-z": "-b"}


def refusal(tool: str, arguments: Sequence[str], unsupported: str = "") -> str:
    """`unsupported` is the option or subcommand, if the image provides the rest of the tool."""
    parts = [f"{tool}: FlyQ's image does not provide {unsupported or 'this tool'}"]
    if replacement := _ZOOKEEPER_OPTIONS.get(unsupported):
        parts.append(f"FlyQ has no ZooKeeper, so give the broker's address with {replacement}")
    return mask("; ".join([*parts, _advice(tool, arguments)]))


def _advice(tool: str, arguments: Sequence[str]) -> str:
    if tool in TRANSLATED:
        from flyq.cli.kafka_form import kafka_advice  # imported late, because the command line is slow to load
        from flyq.cli.root import root

        if advice := kafka_advice(root, [tool, *arguments]):
            return advice
    if tool in COMMANDS:
        return f"FlyQ's nearest command is `flyq {COMMANDS[tool]}`"
    return "FlyQ has no equivalent; `flyq --help` lists its commands"
