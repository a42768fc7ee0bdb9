"""Writes the calls of `flyq.sync` that only pass on to the asyncio client: `python tools/write_sync.py`.

What needs thought in a thread is written by hand (`BY_HAND`); everything else that is public gets a method of the same
name, signature and docstring, with types. A test holds the files against what this would write.
"""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]


class Face(NamedTuple):
    """One file to write: class `name` for those methods of `sources` (module, class) that are not `by_hand`."""

    path: str
    name: str
    docstring: str
    class_docstring: str
    sources: tuple[tuple[str, str], ...]
    by_hand: frozenset[str]
    helpers: str


CONSUMER_BY_HAND = frozenset(
    ("start", "aclose", "is_closed", "getone", "getmany", "batches", "backwards", "run", "subscribe")
)

FACES = (
    Face(
        "flyq/sync/admin.py",
        "Admin(SecurityCalls)",
        "Topics, configurations, offsets and logs for threads. Written by tools/write_sync.py.",
        "Made by the client: `client.admin`. Calls about several things do all they can; then, unless told\n"
        "    `raise_errors=False`, they raise the first error if there was one.",
        (
            ("flyq.client.admin.admin", "Admin"),
            ("flyq.client.admin.groups", "GroupAdmin"),
            ("flyq.client.admin.compaction", "CompactionAdmin"),
            ("flyq.client.admin.indexes", "IndexAdmin"),
            ("flyq.client.admin.cluster", "ClusterAdmin"),
        ),
        frozenset(("ask_brokers",)),  # for the command line's own use: it is given a connection
        """
    _inner: AsyncAdmin

    def __init__(self, background: Background, inner: AsyncAdmin) -> None:
        super().__init__(background, inner)
""",
    ),
    Face(
        "flyq/sync/security_calls.py",
        "SecurityCalls",
        "Users, tokens, rules and quotas for threads. Written by tools/write_sync.py.",
        "Part of `Admin`.",
        (("flyq.client.admin.security", "SecurityAdmin"),),
        frozenset(),
        """
    def __init__(self, background: Background, inner: AsyncSecurityAdmin) -> None:
        self._run = background.run
        self._inner = inner
""",
    ),
    Face(
        "flyq/sync/consumer_calls.py",
        "ConsumerCalls(ABC)",
        "The consumer's calls that only pass on to the asyncio consumer. Written by tools/write_sync.py.",
        "Part of `Consumer`. Before a call its position moves behind the records that a thread has had.",
        (
            ("flyq.client.consumer.consumer", "Consumer"),
            ("flyq.client.group.consumer", "GroupConsumer"),
            ("flyq.client.consumer.groupless", "Groupless"),
        ),
        CONSUMER_BY_HAND,
        """
    _inner: AsyncConsumer

    @abstractmethod
    def _run(self, call: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T: ...

    @abstractmethod
    def _do(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T: ...
""",
    ),
)


OURS = {
    "abc": "ABC, abstractmethod",
    "collections.abc": "Callable, Coroutine",
    "typing": "Any, ParamSpec, TypeVar",
    "flyq.sync.background": "Background",
    "flyq.sync.security_calls": "SecurityCalls",
}
"""What the helpers need."""


def class_of(module: str, name: str) -> tuple[ast.Module, ast.ClassDef]:
    """The parsed module and class."""
    tree = ast.parse((ROOT / (module.replace(".", "/") + ".py")).read_text())
    return tree, next(node for node in tree.body if isinstance(node, ast.ClassDef) and node.name == name)


def public_methods(face: Face) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """What is to be passed on, in the order of the sources; each name once, the first that has it."""
    seen: set[str] = set()
    for module, name in face.sources:
        for node in class_of(module, name)[1].body:
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) or node.name in seen:
                continue
            if not node.name.startswith("_") and node.name not in face.by_hand:
                seen.add(node.name)
                yield node


def passed_on(arguments: ast.arguments) -> str:
    """The arguments as a call gives them on."""
    parts = [argument.arg for argument in (*arguments.posonlyargs, *arguments.args)[1:]]
    if arguments.vararg is not None:
        parts.append("*" + arguments.vararg.arg)
    parts += [f"{argument.arg}={argument.arg}" for argument in arguments.kwonlyargs]
    if arguments.kwarg is not None:
        parts.append("**" + arguments.kwarg.arg)
    return ", ".join(parts)


def method(node: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    """The twin of a method or property."""
    docstring = ast.get_docstring(node, clean=False) or ""
    returns = ast.unparse(node.returns) if node.returns is not None else "None"
    is_property = any(isinstance(d, ast.Name) and d.id == "property" for d in node.decorator_list)
    lines = ["    @property"] if is_property else []
    lines += [f"    def {node.name}({ast.unparse(node.args)}) -> {returns}:", f'        """{docstring}"""']
    if is_property:
        lines.append(f"        return self._do(lambda: self._inner.{node.name})")
    else:
        how = "_run" if isinstance(node, ast.AsyncFunctionDef) else "_do"
        given = ", ".join(part for part in (f"self._inner.{node.name}", passed_on(node.args)) if part)
        lines.append(f"        {'' if returns == 'None' else 'return '}self.{how}({given})")
    return "\n".join(lines) + "\n"


def imports(face: Face, text: str) -> str:
    """What the annotations of `text` need, taken from where the sources have it."""
    used = {node.id for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Name)}
    lines = ["from __future__ import annotations"]
    module, source = face.sources[0]
    lines.append(f"from {module} import {source} as Async{source}")
    ready = {f"Async{source}"}
    known = "".join(f"from {origin} import {names}\n" for origin, names in OURS.items())
    for tree in (*(class_of(*pair)[0] for pair in face.sources), ast.parse(known)):
        for node in tree.body:
            for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
                name = alias.asname or alias.name
                if name in used and name not in ready:
                    ready.add(name)
                    renamed = f"{alias.name} as {alias.asname}" if alias.asname else alias.name
                    origin = f"from {node.module} " if isinstance(node, ast.ImportFrom) else ""
                    lines.append(f"{origin}import {renamed}")
    for module, name in face.sources:
        for node in class_of(module, name)[0].body:
            own = node.name if isinstance(node, ast.ClassDef) else ""
            if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):  # a TypeAlias
                own = node.target.id
            if own in used - ready:
                ready.add(own)
                lines.append(f"from {module} import {own}")
    return "\n".join(lines)


def content(face: Face) -> str:
    """The file, formatted."""
    body = f'class {face.name}:\n    """{face.class_docstring}"""\n{face.helpers}\n'
    body += "\n".join(method(node) for node in public_methods(face))
    if "P.args" in body:
        body = 'P = ParamSpec("P")\nT = TypeVar("T")\n\n\n' + body
    text = f'"""{face.docstring}"""\n\n{imports(face, body)}\n\n{body}'
    for arguments in (["check", "--select", "I", "--fix", "--quiet"], ["format", "--quiet"]):
        command = [sys.executable, "-m", "ruff", *arguments, "--stdin-filename", face.path, "-"]
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=True, cwd=ROOT, timeout=60)
        text = done.stdout
    return text


if __name__ == "__main__":
    for each in FACES:
        (ROOT / each.path).write_text(content(each))
