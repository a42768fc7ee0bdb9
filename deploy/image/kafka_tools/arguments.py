"""Parses command lines. An unknown option raises `Unsupported`, so that the error can name FlyQ's command."""

from __future__ import annotations

import re
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping, Sequence
from typing import NoReturn

from kafka_tools.errors import ToolError, Unsupported


class JavaParser(ArgumentParser):
    """Kafka's Java tools exit with 1 for a wrong command line, and not with 2."""

    def error(self, message: str) -> NoReturn:
        raise ToolError(f"{self.format_usage()}{self.prog}: error: {message}")


class Options:
    """The options of a tool that uses JOpt Simple, which ignores positional arguments and allows `-name` for `--name`.

    `accepted` maps each name to the placeholder of its value, or to "" if it takes none.
    """

    def __init__(self, tool: str, accepted: Mapping[str, str], arguments: Sequence[str]) -> None:
        parser = JavaParser(tool, allow_abbrev=False, add_help=False)
        for name, placeholder in accepted.items():
            if placeholder:
                parser.add_argument(f"--{name}", dest=name, action="append", metavar=placeholder)
            else:
                parser.add_argument(f"--{name}", dest=name, action="append_const", const="")
        words = [f"-{word}" if word[:1] == "-" and word[1:].split("=")[0] in accepted else word for word in arguments]
        found, rest = parser.parse_known_args(words)
        if "--help" in rest:  # Kafka's tools exit with 1 here too
            raise ToolError(parser.format_usage().rstrip())
        _refuse_options(rest)
        self._values: dict[str, list[str]] = {name: values for name, values in vars(found).items() if values}

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def all(self, name: str) -> list[str]:
        return self._values.get(name, [])

    def one(self, name: str) -> str | None:
        if len(values := self.all(name)) > 1:
            raise ToolError(f"Found multiple arguments for option {name}, but you asked for only one")
        return values[0] if values else None

    def required(self, name: str) -> str:
        if (value := self.one(name)) is None:
            raise ToolError(f'Missing required argument "[{name}]"')
        return value

    def integer(self, name: str) -> int | None:
        if (text := self.one(name)) is None:
            return None
        if not re.fullmatch(r"[+-]?[0-9]{1,10}", text) or not -(2**31) <= int(text) < 2**31:
            raise ToolError(f"Cannot parse argument '{text}' of option {name}")
        return int(text)


def parse_subcommand(parser: ArgumentParser, subcommand: str, arguments: Sequence[str]) -> Namespace:
    """Parse the arguments of a tool of which only one subcommand is provided. `parser` is that subcommand's."""
    if not arguments or (arguments[0] != subcommand and subcommand in arguments):
        raise ToolError(parser.format_usage().rstrip())
    if arguments[0] not in (subcommand, "-h", "--help"):
        raise Unsupported(arguments[0].partition("=")[0])
    found, rest = parser.parse_known_args(arguments[arguments[0] == subcommand :])
    _refuse_options(rest)
    if rest:
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    return found


def _refuse_options(unparsed: Sequence[str]) -> None:
    for word in unparsed:
        if word.startswith("-") and word.strip("-"):
            raise Unsupported(word.partition("=")[0])
