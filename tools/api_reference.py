"""Generate the Python API reference from signatures and docstrings, for `write_docs.py`."""

from __future__ import annotations

import inspect
import pkgutil
import re
import textwrap
from collections.abc import Iterator
from typing import Any

import flyq

INTRODUCTION = """# Python API

Signatures, arguments and exceptions of the client. See the [client guide](../guides/client.md) for examples.
`tools/write_docs.py` generates this page from the docstrings.

`flyq.sync` has the same `connect`, `Client`, `Producer`, `Consumer` and `Admin` with blocking methods. Use `with`,
`for` and `close()` in place of `async with`, `async for` and `aclose()`. Names ending in `_ms` are in milliseconds.
Durations also accept a `timedelta`, and times a `datetime`.
`K` and `V` are the key and value types (default `bytes`)."""
CLIENT = ("connect", "Client", "Producer", "Delivery", "Consumer", "Admin")
OTHER = sorted(set(flyq.__all__) - {*CLIENT, "FlyqError", "sync", "__version__"})
INDIRECT = ("client.records.ConsumerBatch", "client.group.consumer.GroupConsumer.subscribe")
CODECS = [f"codecs.{name}" for name in flyq.codecs.__all__]
PATHS = [f"flyq.{name}" for name in (*CLIENT, *OTHER, *INDIRECT, *CODECS, "sync.Delivery", "sync.timeout")]


def members(cls: type) -> dict[str, Any]:
    """Return the public methods and properties that a class defines."""
    return {
        name: member
        for name, member in vars(cls).items()
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property))
    }


def markdown(target: object) -> str:
    def section(match: re.Match[str]) -> str:
        title, body = match[1], textwrap.dedent(match[2])
        if title in ("Returns", "Yields"):
            return f"{title}: {body}"
        return f"{title}:\n" + re.sub(r"^(\S[^:\n]*):", r"- `\1`:", body, flags=re.MULTILINE)

    return re.sub(r"^(\w+):\n((?:    .*\n?)+)", section, inspect.getdoc(target) or "", flags=re.MULTILINE)


def declaration(name: str, member: Any) -> str:
    if isinstance(member, property):
        text = f"{name}: {inspect.signature(member.fget).return_annotation}"
    else:
        signature = re.sub(r"(: |-> )'([^']*)'", r"\1\2", str(inspect.signature(member)))
        is_async = inspect.iscoroutinefunction(member) or inspect.isasyncgenfunction(inspect.unwrap(member))
        text = "async " * is_async + name + re.sub(r"^\(self(, )?", "(", signature)
    text = re.sub(r"\b[a-z]\.(?=[A-Z])", "", text)  # module aliases
    return f"```\n{textwrap.fill(text, 100, subsequent_indent='    ')}\n```"


def describe(path: str) -> Iterator[str]:
    target = pkgutil.resolve_name(path)
    yield f"## {path}"
    if not inspect.isclass(target):
        yield from (declaration(target.__name__, target), markdown(target))
        return
    yield markdown(target)
    fields = getattr(target, "__match_args__", ())
    if fields and "Attributes:" not in target.__doc__:
        yield "Fields: " + ", ".join(f"`{field}`" for field in fields) + "."
    for name, member in members(target).items():
        yield from (f"### {path.removeprefix('flyq.')}.{name}", declaration(name, member), markdown(member))


def errors() -> str:
    rows = ["| Exception | Base | Meaning |", "|---|---|---|"]
    for name, cls in inspect.getmembers(flyq.errors, inspect.isclass):
        if issubclass(cls, flyq.FlyqError):
            summary = " ".join(markdown(cls).split("\n\n")[0].split())
            rows.append(f"| `{name}` | `{cls.__bases__[0].__name__}` | {summary} |")
    return "\n".join(rows)


def content() -> str:
    index = ", ".join(f"[{path}](#{path.replace('.', '').lower()})" for path in (*PATHS, "flyq.errors", "flyq.plugins"))
    parts = [INTRODUCTION, textwrap.fill(index, 120), *(part for path in PATHS for part in describe(path))]
    parts += ["## flyq.errors", markdown(flyq.errors), errors(), "## flyq.plugins", markdown(flyq.plugins)]
    return "\n\n".join(parts) + "\n"
