"""Finds the task that a record names. Importing a module runs it, so a record must not be able to import just any."""

from __future__ import annotations

import ast
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any

from django.tasks import Task
from django.tasks.exceptions import InvalidTask


def find_task(path: str) -> Task:
    """Raises `InvalidTask`, or the error of importing the task's module."""
    module, _, name = path.rpartition(".")
    if module == "__main__":
        raise InvalidTask(f"a worker cannot import {path}; move the task from the script to a module")
    if module in sys.modules or _declares_task(_source_of(module), name):
        task = vars(import_module(module)).get(name)
        if issubclass(type(task), Task):  # `isinstance` would evaluate a lazy object
            return task
    raise InvalidTask(f"{path[:200]!r} is not a function that is declared with @task")


def _source_of(module: str) -> str:
    """Return a module's source, or an empty string. This imports neither the module nor its packages."""
    first, *others = parts = module.split(".")
    if first == "__main__" or not all(part.isidentifier() for part in parts):
        return ""
    spec: Any = find_spec(first)
    for part in others:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    return (spec and hasattr(spec.loader, "get_source") and spec.loader.get_source(spec.name)) or ""


def _declares_task(source: str, name: str) -> bool:
    return any(
        "task" in ast.unparse(getattr(decorator, "func", decorator))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == name
        for decorator in node.decorator_list
    )
