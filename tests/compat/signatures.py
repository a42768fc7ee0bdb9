"""Describe the Python API, commands, settings, routes and metrics. `signatures RELEASE` prints the pinned file.

A parameter is written `name` if positional and `-name` if keyword-only, with a trailing `?` if optional.
"""

from __future__ import annotations

import enum
import inspect
import json
import pkgutil
import re
import sys
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

import flyq
from flyq.app.config import BrokerConfig
from flyq.cli.root import root
from flyq.telemetry.catalogue import METRICS

# FlyQ creates these objects, so their constructors are private.
NO_CONSTRUCTOR = {
    *("Admin", "Client", "Connection", "Consumer", "Delivery", "GroupConsumer", "Producer", "SendResults"),
    *("Job", "Transaction", "Worker"),
}
NAME_ONLY = ("flyq.replica.partition.Partition", "flyq.testing.pytest_plugin.")
SPECIAL_METHODS = {f"__{name}__" for name in ("aenter", "aiter", "await", "call", "enter", "getitem", "iter", "len")}

Entry = tuple[str, list[str]]


def public_paths(release: str) -> Iterator[str]:
    """Yield the paths that `release` and its predecessors made public."""
    for section in re.split(r"^# ", Path(__file__).with_name("public_api.txt").read_text(), flags=re.MULTILINE)[2:]:
        name, *paths = section.split()
        for path in paths:
            if not path.endswith(".*"):
                yield path
                continue
            module = pkgutil.resolve_name(path[:-2])
            classes = [
                key for key, found in inspect.getmembers(module, inspect.isclass) if issubclass(found, Exception)
            ]
            yield from (path[:-1] + key for key in getattr(module, "__all__", classes))
        if name == release:
            return


def parameters(target: Any) -> list[str]:
    try:
        signature = inspect.signature(target)
    except (TypeError, ValueError):  # an attribute, or a built-in without a signature
        return []
    found = []
    for p in signature.parameters.values():
        if p.kind in (p.VAR_POSITIONAL, p.VAR_KEYWORD):
            found.append("*?" if p.kind is p.VAR_POSITIONAL else "-**?")
        elif p.name != "self":
            found.append("-" * (p.kind is p.KEYWORD_ONLY) + p.name + "?" * (p.default is not p.empty))
    return found


def literal_values(alias: Any) -> list[object]:
    if typing.get_origin(alias) is typing.Literal:
        return list(typing.get_args(alias))
    return [value for member in typing.get_args(alias) for value in literal_values(member)]


def python_entries(path: str) -> Iterator[Entry]:
    target = pkgutil.resolve_name(path)
    if values := literal_values(target):
        yield path, [f"-{value}?" for value in values]
    elif typing.get_origin(target):  # whether a type alias has a signature depends on the version of Python
        yield path, []
    elif typing.is_typeddict(target):
        yield path, [f"-{key}" + "?" * (key in target.__optional_keys__) for key in target.__annotations__]
    elif not inspect.isclass(target):
        yield path, parameters(target)
    elif issubclass(target, enum.Enum):
        yield from ((f"{path}.{member.name}", []) for member in target)
    else:
        if target.__name__ not in NO_CONSTRUCTOR and not getattr(target, "_is_protocol", False):
            yield path, parameters(target)
        classes = [base for base in target.__mro__ if base.__module__.startswith("flyq")]
        if issubclass(target, Exception):
            # `except` clauses depend on the bases.
            yield f"{path} bases", [f"-{base.__name__}?" for base in target.__mro__[1:-3]]
            yield f"{path} code {getattr(target, 'code', None)}", []
            if len(classes) > 1:
                return
        fields = getattr(target, "__struct_fields__", ())  # pinned by the constructor
        for name in sorted({name for base in classes for name in vars(base)}.difference(fields)):
            if not name.startswith("_") or name in SPECIAL_METHODS:
                yield f"{path}.{name}", parameters(getattr(target, name))


def command_entries(name: str, command: click.Command) -> Iterator[Entry]:
    found = []
    for p in command.params:
        optional = "" if p.required else "?"
        if isinstance(p, click.Option):
            value = "" if p.is_flag or p.count else "="
            found += [flag + value + optional for flag in (*p.opts, *p.secondary_opts)]
            found += [f"{p.opts[-1]}={choice}?" for choice in getattr(p.type, "choices", ())]
        else:
            found.append(("ARGUMENT" if p.nargs == 1 else "ARGUMENTS") + optional)
    yield name, found
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            yield from command_entries(f"{name} {child}", command.get_command(context, child))


def broker_entries() -> Iterator[Entry]:
    for section in BrokerConfig.__struct_fields__:
        fields = getattr(BrokerConfig(), section)
        if isinstance(fields, frozenset | bool):  # not a section
            continue
        if isinstance(fields, dict):  # named sections; their type is not imported, because older releases lack it
            fields = typing.get_args(typing.get_type_hints(BrokerConfig)[section])[1]
        yield f"[{section}]", [f"-{key}?" for key in fields.__struct_fields__]
    source = "".join(path.read_text() for path in Path(flyq.__file__).with_name("gateway").rglob("*.py"))
    for method, route in sorted(re.findall(r'web\.(get|post)\(\s*"(.+?)"', source)):
        yield f"{method.upper()} {route}", []
    for metric in METRICS.values():
        yield f"{metric.kind} {metric.name}", [f"-{label}" for label in metric.labels]


def describe(release: str) -> dict[str, list[str]]:
    paths = [path for path in public_paths(release) if not path.startswith(NAME_ONLY)]
    entries = [entry for path in paths for entry in python_entries(path)]
    return dict([*entries, *command_entries("$ flyq", root), *broker_entries()])


def is_compatible(old: list[str], new: list[str]) -> bool:
    """Return whether every call that fits the `old` parameters fits the `new` ones."""
    old_order, new_order = ([p.rstrip("?") for p in side if not p.startswith("-")] for side in (old, new))
    old_names, new_names = ({p.removeprefix("-").rstrip("?") for p in side} for side in (old, new))
    old_required, new_required = ({p.removeprefix("-") for p in side if not p.endswith("?")} for side in (old, new))
    return (
        new_order[: len(old_order)] == old_order
        and old_names <= new_names
        and new_required <= old_required
        and new.count("ARGUMENT") <= old.count("ARGUMENT")
    )


if __name__ == "__main__":
    lines = (f"{json.dumps(name)}: {json.dumps(p)}" for name, p in describe(sys.argv[1]).items())
    print("{\n" + ",\n".join(lines) + "\n}")
