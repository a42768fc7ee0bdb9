"""Record the checkout's functions that a process calls, and the Python and Markdown files that it opens.

A pytest worker and all processes that it starts share one table in a mapped file. Each function and each file has a
slot there, which is a hash of its name, so two names can share a slot but none is missed. Modules are imported with one
further statement in each function, which sets its slot. This needs no trace function, and survives `fork` and SIGKILL.

Every process loads this module as `call_recorder` at start-up, so it imports as little as possible.
"""

import marshal
import mmap
import os
import sys
import zlib
from contextlib import nullcontext, suppress
from importlib.machinery import PathFinder, SourceFileLoader

NAME = "call_recorder"
VARIABLE = "CALL_RECORDER_TABLE"
"""The path of the table. Tests remove variables that start with `FLYQ_`."""
SLOTS = 1 << 22
ROOT = os.path.realpath(os.path.join(os.path.realpath(__file__), "../../../..")) + os.sep
OPENED_SUFFIXES = (".py", ".md")
_TABLE = "__called__"

table = None
around_import = nullcontext
"""The plugin replaces this, to tell the calls of a module's top level from those of a test."""


def slot(path, function=""):
    """Return the slot of a function's qualified name, or of the file itself. `path` is relative to the checkout."""
    return zlib.crc32(os.fsencode(f"{path}::{function}")) % SLOTS


def functions(node, prefix=""):
    """Yield the qualified name and node of each function and method. A nested function is part of its outer one."""
    import ast

    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + child.name, child
        elif isinstance(child, ast.ClassDef):
            yield from functions(child, f"{prefix}{child.name}.")
        elif not isinstance(child, ast.expr):
            yield from functions(child, prefix)


def start():
    """Record in the table that `VARIABLE` names. A process that cannot open it records nothing."""
    global table
    is_first = table is None
    try:
        with open(os.environ[VARIABLE], "r+b") as file:
            table = mmap.mmap(file.fileno(), SLOTS)
    except OSError:  # it runs as another user, or the run has ended
        return
    if is_first:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)
        sys.addaudithook(_audit)


def _relative(path):
    """Return a path relative to the checkout, or None for other files, which include builds and installed packages."""
    relative = os.path.realpath(path).removeprefix(ROOT)
    return None if relative.startswith((os.sep, ".", "build/")) else relative


def _audit(event, arguments):
    if event == "open" and isinstance(arguments[0], str | os.PathLike):
        path = os.fsdecode(arguments[0])
        if path.endswith(OPENED_SUFFIXES):
            with suppress(OSError, ValueError):  # the working directory was deleted, or the path is invalid
                if (relative := _relative(path)) and not isinstance(arguments[0], _ImportedPath):
                    table[slot(relative)] = 1


class _ImportedPath(str):
    """A file that is opened only to import it."""


class _Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path, target)
        if spec and type(spec.loader) is SourceFileLoader and _relative(spec.origin):
            spec.loader = _Loader(name, spec.origin)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module):
        with around_import():
            super().exec_module(module)

    def get_code(self, name):
        """Use another cache file than Python's, which must never hold the added statements."""
        with open(_ImportedPath(self.path), "rb") as source_file:
            source = source_file.read()
        directory, file = os.path.split(self.path)
        cache = os.path.join(directory, "__pycache__", f"{file}.{sys.implementation.cache_tag}.recorded")
        key = self.path, source, os.stat(os.path.realpath(__file__)).st_mtime_ns
        with suppress(OSError, ValueError, EOFError):
            cached_key, code = marshal.loads(self.get_data(cache))  # noqa: S302 (written below)
            if cached_key == key:
                return code
        code = compile(instrument(source, _relative(self.path)), self.path, "exec", dont_inherit=True)
        self.set_data(cache, marshal.dumps((key, code)))
        return code


def instrument(source, path):
    """Return the syntax tree of a module whose functions set their slots. Line numbers do not change."""
    import ast

    def insert(node, text):
        index = int(ast.get_docstring(node, clean=False) is not None)
        index += sum(isinstance(it, ast.ImportFrom) and it.module == "__future__" for it in node.body)
        [statement] = ast.parse(text).body
        for part in ast.walk(statement):
            ast.copy_location(part, node.body[min(index, len(node.body) - 1)])
        node.body.insert(index, statement)

    tree = ast.parse(source, path)
    if found := list(functions(tree)):
        for name, node in found:
            insert(node, f"{_TABLE}[{slot(path, name)}] = 1")
        insert(tree, f"from {NAME} import table as {_TABLE}")
    return tree
