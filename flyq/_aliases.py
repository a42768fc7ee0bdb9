"""Released import paths of modules that have moved."""

from __future__ import annotations

import sys
from collections.abc import Callable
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
    "flyq.protocol.broker_messages": "flyq.protocol.messages.broker",
    "flyq.protocol.cluster_messages": "flyq.protocol.messages.cluster",
    "flyq.protocol.messages": "flyq.protocol.messages.core",
    "flyq.protocol.offset_messages": "flyq.protocol.messages.offset",
    "flyq.protocol.security_messages": "flyq.protocol.messages.security",
    "flyq.security.validators": "flyq.security.validation.validators",
    "flyq.storage.compaction_choice": "flyq.storage.compaction.strategy",
    "flyq.storage.index_strategy": "flyq.storage.segment.index_strategy",
    "flyq.storage.log": "flyq.storage.log.log",
    "flyq.storage.retention": "flyq.storage.segment.retention",
}


class AliasImporter:
    """Import hook that makes a released path and the current path the same module object."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        # Deriving from importlib.abc.Loader would slow down `import flyq`.
        return ModuleSpec(name, self) if name in ALIASES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(ALIASES[module.__name__])


def forward_classes(package: str) -> Callable[[str], Any]:
    """Return the `__getattr__` of a package that was released as a module."""

    def find(name: str) -> Any:
        # The import system also looks up submodule names here, and those are lowercase.
        if not name[:1].isupper():
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(ALIASES[package]), name)

    return find
