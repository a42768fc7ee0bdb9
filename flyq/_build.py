"""Which modules of FlyQ run. The build is chosen once, when `flyq` is imported, and each module runs once.

An extension lies beside the source of each module of the accelerator, and in a compiled wheel also of each module in
`flyq/host/compiled_modules.py`. Python prefers the extension. `FLYQ_NO_EXTENSIONS=1` reverses that preference for the
whole package, because compiled modules work only with each other.
"""

from __future__ import annotations

import os
import sys
from importlib import machinery
from types import ModuleType

_PACKAGE = os.path.dirname(__file__)
_SUFFIX = machinery.EXTENSION_SUFFIXES[0]
_LIBRARY = os.path.join(os.path.dirname(_PACKAGE), f"flyq_core__mypyc{_SUFFIX}")

NO_EXTENSIONS = os.environ.get("FLYQ_NO_EXTENSIONS", "") not in ("", "0")
HAS_GIL: bool = getattr(sys, "_is_gil_enabled", lambda: True)()
"""The extensions rely on the GIL. Importing one would enable it for the whole program, or crash with PYTHON_GIL=0."""
_HAS_CORE = os.path.exists(_LIBRARY)
_HAS_ACCELERATOR = os.path.exists(os.path.join(_PACKAGE, "host", f"buffers{_SUFFIX}"))
"""Either all of its modules are built or none is."""
COMPILED_CORE = _HAS_CORE and HAS_GIL and not NO_EXTENSIONS


def _accelerator_problem() -> str | None:
    if NO_EXTENSIONS:
        return "FLYQ_NO_EXTENSIONS is set"
    if not HAS_GIL:
        return "it needs the GIL; to use it, set PYTHON_GIL=1"
    if not _HAS_ACCELERATOR:
        return "it was not built; install a C compiler and the Python headers, then reinstall FlyQ"
    return None


ACCELERATOR_PROBLEM = _accelerator_problem()

_INTEGRATIONS = frozenset((
    "flyq.cli.outbox", "flyq.backup.object_storage", "flyq.client.tracing.spans",
    "flyq.host.concurrency.green_loop", "flyq.outbox", "flyq.tasks", "flyq.testing.container",
    "flyq.worker.django_support",
))  # fmt: skip
"""These use the classes of the application's libraries, so they must run again when those libraries do."""
_DEPENDENCIES = sys.stdlib_module_names | {"msgspec"}
"""FlyQ exchanges these packages' objects with the application, so both must use the same copy."""


def _loaded_modules(package: ModuleType) -> dict[str, ModuleType]:
    """Return a package and its imported submodules, which remain its attributes even if `sys.modules` loses them."""
    found = {package.__name__: package}
    for attribute, value in vars(package).copy().items():
        name = f"{package.__name__}.{attribute}"
        if type(value) is ModuleType and value.__name__ == name and name not in _INTEGRATIONS:
            found |= _loaded_modules(value)
    return found


class ModuleRestorer:
    """Import hook that puts FlyQ's modules back into `sys.modules`, instead of running them a second time.

    `mock.patch.dict(sys.modules)` and coverage.py remove the modules that were imported while they were active. An
    extension cannot run again, so it would keep the old classes, and reject instances of the new ones.
    """

    def __init__(self, package: ModuleType) -> None:
        self._package = package
        self._seen: dict[str, ModuleType | None] = dict(sys.modules)
        """The contents of `sys.modules` whenever a module of FlyQ was imported, in the order of loading."""

    def find_spec(self, name: str, path: object, target: object = None) -> machinery.ModuleSpec | None:
        if name.partition(".")[0] == "flyq":
            self._seen.update(sys.modules)
            self._seen.setdefault(name)
            parent, _, attribute = name.rpartition(".")
            was_loaded = not parent or attribute in getattr(sys.modules.get(parent), "__dict__", ())
        else:
            was_loaded = name in self._seen
        removed = self._removed_modules() if was_loaded and target is None else {}
        if (module := removed.get(name)) is None or module.__spec__ is None:
            if was_loaded and name not in sys.modules:
                self._seen.pop(name, None)  # it runs again, and so has a later place
            return None
        # The type error arises because this class does not inherit importlib.abc.Loader, which is slow to import.
        spec = machinery.ModuleSpec(name, self, origin=module.__spec__.origin)  # type: ignore[arg-type]
        spec.submodule_search_locations = module.__spec__.submodule_search_locations
        spec.loader_state = removed
        return spec

    def create_module(self, spec: machinery.ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        removed = module.__spec__.loader_state
        # Another thread, or a caller of `module_from_spec`, may already have the empty `module`.
        vars(module).update(vars(removed[module.__name__]))
        # Restore all at once, because msgspec and dataclasses look a class's module up without importing it.
        sys.modules.update(removed)

    def _removed_modules(self) -> dict[str, ModuleType]:
        """Return the modules to restore. Unless one of FlyQ's is among them, other imports are left alone."""
        loaded = _loaded_modules(self._package)
        if not (own := {name: module for name, module in loaded.items() if name not in sys.modules}):
            return {}
        dependencies: dict[str, ModuleType] = {}
        is_after_own = False
        for name, module in self._seen.copy().items():
            is_after_own = is_after_own or name in own
            is_dependency = name.partition(".")[0] in _DEPENDENCIES
            if name not in sys.modules:
                if is_dependency and type(module) is ModuleType and module.__spec__ is not None:
                    dependencies[name] = module
            elif (is_dependency or name in loaded) and not is_after_own:
                # Those tools remove all modules from some point on, so the application has removed the earlier ones.
                dependencies.clear()
        return dependencies | own


def _source_first(directory: str) -> machinery.FileFinder:
    if not f"{directory}{os.sep}".startswith(f"{_PACKAGE}{os.sep}"):
        raise ImportError("not a directory of FlyQ")
    return machinery.FileFinder(
        directory,
        (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
        (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    )


def keep_modules() -> None:
    """Install `ModuleRestorer`, once. The packages that extensions import call this, but the pytest plugin does not."""
    if not any(isinstance(finder, ModuleRestorer) for finder in sys.meta_path):
        sys.meta_path.insert(0, ModuleRestorer(sys.modules["flyq"]))


def select_modules() -> None:
    """Make later imports load the selected build.

    Raises:
        ImportError: The source is selected, but a tool such as PyInstaller has bundled only the extensions.
    """
    if _HAS_ACCELERATOR and ACCELERATOR_PROBLEM:
        if not os.path.exists(os.path.join(_PACKAGE, "host", "buffers.py")):
            raise ImportError(
                f"this program was bundled with FlyQ's accelerator, and cannot run without it ({ACCELERATOR_PROBLEM}); "
                "to bundle the source instead, install FlyQ with FLYQ_NO_EXTENSIONS=1"
            )
        # Unlike a finder in `sys.meta_path`, this also applies under import hooks that search the path themselves.
        sys.path_hooks.insert(0, _source_first)
