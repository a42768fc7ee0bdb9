"""Keeps the import paths of earlier FlyQ versions working for modules that have moved.

`ALIASES` maps each old path to the current one. The parent package of each old path, and each old path that is now a
package, calls `forward_released_names`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

ALIASES = {
    "flyq.client.admin": "flyq.client.admin.admin",
    "flyq.client.batch": "flyq.client.producer.batch",
    "flyq.client.cluster_admin": "flyq.client.admin.cluster",
    "flyq.client.compaction_admin": "flyq.client.admin.compaction",
    "flyq.client.connection": "flyq.client.cluster.connection",
    "flyq.client.consumer": "flyq.client.consumer.consumer",
    "flyq.client.group_admin": "flyq.client.admin.groups",
    "flyq.client.group_consumer": "flyq.client.group.consumer",
    "flyq.client.index_admin": "flyq.client.admin.indexes",
    "flyq.client.lag": "flyq.client.consumer.lag",
    "flyq.client.producer": "flyq.client.producer.producer",
    "flyq.client.results": "flyq.client.producer.results",
    "flyq.model.error_base": "flyq.model.errors",
    "flyq.model.security_errors": "flyq.model.errors",
    "flyq.protocol.broker_messages": "flyq.model.messages.broker",
    "flyq.protocol.cluster_messages": "flyq.model.messages.cluster",
    "flyq.protocol.compaction_messages": "flyq.model.messages.compaction",
    "flyq.protocol.index_messages": "flyq.model.messages.index",
    "flyq.protocol.messages": "flyq.model.messages.core",
    "flyq.protocol.offset_messages": "flyq.model.messages.offset",
    "flyq.protocol.security_messages": "flyq.model.messages.security",
    "flyq.security.validators": "flyq.security.validation.validators",
    "flyq.storage.compaction_choice": "flyq.storage.compaction.strategy",
    "flyq.storage.index_strategy": "flyq.storage.segment.index_strategy",
    "flyq.storage.log": "flyq.storage.log.log",
    "flyq.storage.log_types": "flyq.storage.files.log_types",
    "flyq.storage.retention": "flyq.storage.segment.retention",
    "flyq.sync.batches": "flyq.sync.consumer",
}


class AliasImporter:
    """Import hook that makes an old path and the current path the same module object."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        # The type error arises because this class does not inherit importlib.abc.Loader, which is slow to import.
        return ModuleSpec(name, self) if name in ALIASES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        target = sys.modules[module.__name__] = import_module(ALIASES[module.__name__])
        # A thread that imports the same path concurrently may already have the empty `module`, so forward to `target`.
        vars(module)["__getattr__"] = lambda name: getattr(target, name)


def forward_released_names(package: str) -> None:
    """Resolve, as attributes of `package`, its moved submodules and the classes it had when it was a module.

    This installs the package's `__getattr__` at run time. If the package defined it in its source, type checkers would
    accept any attribute name, including typos.
    """

    def find(name: str) -> Any:
        if f"{package}.{name}" in ALIASES:
            return import_module(f"{package}.{name}")
        # Forward only class names. The import system also looks up submodules here, and their names are lowercase.
        if package in ALIASES and name[:1].isupper():
            return getattr(import_module(ALIASES[package]), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    vars(sys.modules[package])["__getattr__"] = find


def forward_moved_names(module: str, target: str, *names: str) -> None:
    """Resolve `names` as attributes of `module`, which cannot import `target` without a cycle."""

    def find(name: str) -> Any:
        if name in names:
            return getattr(import_module(target), name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    vars(sys.modules[module])["__getattr__"] = find
