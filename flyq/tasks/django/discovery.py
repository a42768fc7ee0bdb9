"""Finds the task that a record names. Importing a module runs it, so a record must not be able to import just any."""

from __future__ import annotations

import os
import re
import site
import sys
from functools import cache
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any

from django.apps import apps
from django.conf import settings
from django.tasks import Task
from django.tasks.exceptions import InvalidTask

from flyq.client.events import log

_IMPORT = r"(from django\.tasks|import django\.tasks|from django import .*tasks)\b"
_PROGRAMS = frozenset({"manage", "setup", "conftest", "wsgi", "asgi"})
"""The usual names of files that lie in a package, but start or configure a program when they are imported."""


def import_task_modules() -> None:
    """Import the project's `tasks` modules and its views, so that a broken one stops a worker before it fails tasks."""
    # The `tasks` of an installed library may be for another framework, which need not be installed.
    packages = [app.name for app in apps.get_app_configs() if not app.path.startswith(_libraries())]
    for package in (*packages, _project_package()):
        if hasattr(sys.modules.get(package), "__path__") and find_spec(f"{package}.tasks"):
            import_module(f"{package}.tasks")
    if isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        import_module(urls)


def find_task(path: str) -> Task:
    """Raises `InvalidTask`, or the error of importing the task's module."""
    module, _, name = path.rpartition(".")
    if (module == "__main__" or module not in sys.modules) and (reason := _refusal(module, name)):
        raise InvalidTask(f"a worker cannot import the module {module[:200]!r}: {reason}")
    task = vars(import_module(module)).get(name)
    if issubclass(type(task), Task):  # `isinstance` would evaluate a lazy object
        return task
    raise InvalidTask(f"{path[:200]!r} is not a function that is declared with @task from django.tasks")


@cache  # once for each task
def warn_unless_importable(path: str) -> None:
    """A sender cannot refuse such a task, because it does not know which modules the workers have imported."""
    module, _, name = path.rpartition(".")
    if apps.apps_ready and (reason := _refusal(module, name)):  # a script may enqueue without `django.setup`
        log.warning("the task %s fails unless workers import its module when they start: %s", path, reason)


def _refusal(module: str, name: str) -> str | None:
    """Return why a record may not make a worker import the module. This imports neither it nor its packages."""
    parts = module.split(".")
    if "__main__" in parts:
        return "it is a script; move the task to a module"
    if not all(part.isidentifier() for part in parts):
        return "that is not the name of a module"
    packages = *(app.name for app in apps.get_app_configs()), _project_package()
    known = next((package for package in packages if f"{module}.".startswith(f"{package}.")), None)
    first = known or parts[0]
    top: Any = getattr(sys.modules[first], "__spec__", None) if first in sys.modules else find_spec(parts[0])
    spec, rest = top, parts[first.count(".") + 1 :]
    for part in rest:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    if spec is None:
        return "there is no such module"
    is_own = known or _is_in_project(spec.origin or "")
    is_in_package = known or (top.origin is not None and top.submodule_search_locations is not None)
    if is_own and is_in_package and _PROGRAMS.isdisjoint(rest):
        return None
    if is_own:
        patterns, reason = [rf"[ \t]*{_IMPORT}"], "it may be a script; import django.tasks in it"
    else:
        patterns = [_IMPORT, rf"(async )?def {re.escape(name)}\b"]
        reason = "it is not in the project or in INSTALLED_APPS, and does not declare the task with django.tasks"
    source = (hasattr(spec.loader, "get_source") and spec.loader.get_source(spec.name)) or ""
    return None if all(re.search(f"^{pattern}", source, re.MULTILINE) for pattern in patterns) else reason


def _project_package() -> str:
    # Under `override_settings`, `SETTINGS_MODULE` is None.
    return (settings.SETTINGS_MODULE or os.environ.get("DJANGO_SETTINGS_MODULE", "")).partition(".")[0]


def _libraries() -> tuple[str, ...]:
    directories = os.path.dirname(os.__file__), site.getusersitepackages(), *site.getsitepackages()
    return tuple(os.path.join(directory, "") for directory in directories)


def _is_in_project(file: str) -> bool:
    """Whether the file is no library's, and below the directory that holds the package of the settings."""
    if not file or file.startswith(_libraries()):
        return False
    if (spec := getattr(sys.modules.get(_project_package()), "__spec__", None)) is None:
        return True  # a sender that calls `settings.configure` has no such directory; a worker always has one
    locations = spec.submodule_search_locations or [spec.origin]
    return file.startswith(tuple(os.path.join(os.path.dirname(location), "") for location in locations))
