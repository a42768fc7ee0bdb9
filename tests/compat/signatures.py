"""Describe the public Python API and the command line. Run as a module, it prints `signatures.json`.

A parameter is written `name` if positional and `-name` if keyword-only, with a trailing `?` if optional.
"""

from __future__ import annotations

import enum
import inspect
import json
import pkgutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from flyq.cli.root import root

PATHS = [line for line in Path(__file__).with_name("public_api.txt").read_text().splitlines() if line[0] != "#"]
# FlyQ creates these objects, so their constructors are private.
NO_CONSTRUCTOR = {"Admin", "Client", "Connection", "Consumer", "Delivery", "GroupConsumer", "Producer", "SendResults"}
NAME_ONLY = {"flyq.replica.partition.Partition"}
SPECIAL_METHODS = {f"__{name}__" for name in ("aenter", "aiter", "await", "call", "enter", "getitem", "iter", "len")}

Entry = tuple[str, list[str]]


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


def python_entries(path: str) -> Iterator[Entry]:
    target = pkgutil.resolve_name(path)
    if not inspect.isclass(target):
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


def describe() -> dict[str, list[str]]:
    entries = [entry for path in PATHS if path not in NAME_ONLY for entry in python_entries(path)]
    return dict([*entries, *command_entries("$ flyq", root)])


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
    print("{\n" + ",\n".join(f"{json.dumps(name)}: {json.dumps(p)}" for name, p in describe().items()) + "\n}")
