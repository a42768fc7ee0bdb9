"""Finds the task that a record names. Importing a module runs it, so a record must not be able to import just any."""

from __future__ import annotations

import re
import site
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any

from django.apps import apps
from django.conf import settings
from django.tasks import Task
from django.tasks.exceptions import InvalidTask


def import_task_modules() -> None:
    """Import the project's `tasks` modules and its views, so that a broken one stops a worker before it fails tasks."""
    # The `tasks` of an installed library may be for another framework, which need not be installed.
    libraries = site.getusersitepackages(), *site.getsitepackages()
    packages = [app.name for app in apps.get_app_configs() if not app.path.startswith(libraries)]
    for package in (*packages, (settings.SETTINGS_MODULE or "").partition(".")[0]):
        if hasattr(sys.modules.get(package), "__path__") and find_spec(f"{package}.tasks"):
            import_module(f"{package}.tasks")
    if isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        import_module(urls)


def find_task(path: str) -> Task:
    """Raises `InvalidTask`, or the error of importing the task's module."""
    module, _, name = path.rpartition(".")
    if module == "__main__":
        raise InvalidTask(f"a worker cannot import {path}; move the task from the script to a module")
    if module in sys.modules or _may_declare_task(_source_of(module), name):
        task = vars(import_module(module)).get(name)
        if issubclass(type(task), Task):  # `isinstance` would evaluate a lazy object
            return task
    raise InvalidTask(f"{path[:200]!r} is not a function that is declared with @task from django.tasks")


def _source_of(module: str) -> str:
    """Return a module's source, or an empty string. This imports neither the module nor its packages."""
    first, *others = parts = module.split(".")
    if "__main__" in parts or not all(part.isidentifier() for part in parts):
        return ""
    spec: Any = find_spec(first)
    for part in others:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    return (spec and hasattr(spec.loader, "get_source") and spec.loader.get_source(spec.name)) or ""


def _may_declare_task(source: str, name: str) -> bool:
    patterns = (
        r"(from django\.tasks|import django\.tasks|from django import .*tasks)\b",
        rf"(async )?def {re.escape(name)}\b",
    )
    return all(re.search(f"^{pattern}", source, re.MULTILINE) for pattern in patterns)
