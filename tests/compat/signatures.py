"""Describe the names that the manual documents: the Python API, commands, settings, routes and metrics.

After a release or a deliberate break, rewrite the snapshot of them:

    .venv/bin/python -m tests.compat.signatures > tests/compat/documented_names.json

A parameter is written `name` if positional and `-name` if keyword-only, with a trailing `?` if optional.
"""

from __future__ import annotations

import enum
import inspect
import json
import pkgutil
import re
import typing
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import click

import flyq
from flyq.app.config import BrokerConfig
from flyq.cli.root import root
from flyq.telemetry.catalogue import METRICS

ROOT = Path(__file__).parents[2]
SNAPSHOT = Path(__file__).with_name("documented_names.json")

PUBLIC_MODULES = (
    *("flyq", "flyq.codecs", "flyq.errors", "flyq.outbox", "flyq.outbox.django", "flyq.outbox.sqlalchemy"),
    *("flyq.plugins", "flyq.sync", "flyq.testing"),
)
"""The manual documents every name that these export."""
NOT_IMPORT_PATHS = re.compile(
    r"flyq\.("
    r"assignor|compaction|index|partitioner|retention|validator"  # entry point groups
    r"|audit|settings"  # loggers
    r"|[EW]\d+"  # Django's checks
    r"|meta|service|token|toml"  # files
    r"|bootstrap|enabled|feature|producer"  # properties of Kafka's tools
    r"|NAMESPACE|example"  # host names
    r")\b"
)
DJANGO_TASKS = "flyq.tasks.django"
"""Importing this module needs Django 6, and therefore Python 3.12."""

# FlyQ creates these objects, so their constructors are private.
NO_CONSTRUCTOR = {
    *("Admin", "Client", "Consumer", "Delivery", "GroupConsumer", "Producer", "SendResults"),
    *("Job", "Transaction", "Worker"),
}
SPECIAL_METHODS = {f"__{name}__" for name in ("aenter", "aiter", "await", "call", "enter", "getitem", "iter", "len")}

Entry = tuple[str, list[str]]


def user_pages() -> list[Path]:
    """Return the pages of the manual, without the book for contributors."""
    pages = [page for page in ROOT.glob("docs/**/*.md") if not page.is_relative_to(ROOT / "docs/internals")]
    return sorted([ROOT / "README.md", ROOT / "examples/README.md", *pages])


def paths_in(text: str) -> set[str]:
    """Return the import paths in a page's prose and code."""
    paths = set(re.findall(r"(?<![\w./@$-])flyq(?:\.\w+)+", text))
    for module, enclosed, names in re.findall(r"from (flyq[\w.]*) import (?:\(([^)]+)\)|(\w[\w, ]*))", text):
        paths.update(f"{module}.{name.split()[0]}" for name in (enclosed or names).split(",") if name.strip())
    return {path for path in paths if not NOT_IMPORT_PATHS.match(path)}


def documented_paths() -> list[str]:
    """Return the import paths that the manual shows or documents, except those that need Django 6."""
    paths = {path for page in user_pages() for path in paths_in(page.read_text())}
    for name in PUBLIC_MODULES:
        module = pkgutil.resolve_name(name)
        errors = [key for key, found in inspect.getmembers(module, inspect.isclass) if issubclass(found, Exception)]
        paths.update(f"{name}.{key}" for key in getattr(module, "__all__", errors))
    return sorted(path for path in paths if not path.startswith(DJANGO_TASKS))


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


def struct_fields(annotation: Any) -> list[str]:
    """Return the fields of a struct, or of the structs in a container."""
    own = getattr(annotation, "__struct_fields__", getattr(annotation, "__dataclass_fields__", ()))
    inner = [field for member in typing.get_args(annotation) for field in struct_fields(member)]
    return [*(field for field in own if not field.startswith("_")), *inner]


def result_entries() -> Iterator[Entry]:
    """Yield the fields of each admin method's result, whose class has no documented path."""
    for name, method in inspect.getmembers(flyq.Admin, inspect.isfunction):
        result = eval(method.__annotations__.get("return", "None"), inspect.unwrap(method).__globals__)  # noqa: S307
        if not name.startswith("_") and (fields := struct_fields(result)):
            yield f"flyq.Admin.{name} result", [f"-{field}?" for field in fields]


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
        if isinstance(fields, dict):  # named sections
            fields = typing.get_args(typing.get_type_hints(BrokerConfig)[section])[1]
        yield f"[{section}]", [f"-{key}?" for key in fields.__struct_fields__]
    source = "".join(path.read_text() for path in Path(flyq.__file__).with_name("gateway").rglob("*.py"))
    for method, route in sorted(re.findall(r'web\.(get|post)\(\s*"(.+?)"', source)):
        yield f"{method.upper()} {route}", []
    for metric in METRICS.values():
        yield f"{metric.kind} {metric.name}", [f"-{label}" for label in metric.labels]


def describe(paths: Iterable[str]) -> dict[str, list[str]]:
    """Return the parameters of each name under the import paths, and of all commands, settings, routes and metrics."""
    entries = [entry for path in paths for entry in [(f"import {path}", []), *python_entries(path)]]
    return dict([*entries, *result_entries(), *command_entries("$ flyq", root), *broker_entries()])


def read_snapshot() -> dict[str, list[str]]:
    return json.loads(SNAPSHOT.read_text())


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
    lines = (f"{json.dumps(name)}: {json.dumps(p)}" for name, p in describe(documented_paths()).items())
    print("{\n" + ",\n".join(lines) + "\n}")
