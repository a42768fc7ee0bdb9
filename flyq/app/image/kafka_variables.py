"""The `KAFKA_*` variables of Kafka's container images, read as broker properties. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from flyq.app.misspelled_variables import is_service_link
from flyq.model.errors import ConfigError

MANUAL = "docs/guides/containers.md"
NUMBER = re.compile(r"[+-]?[0-9]{1,19}")

_WITHOUT_MEANING = re.compile(
    "|".join(
        (
            r"zookeeper\..*|broker\.id\.generation\.enable|reserved\.broker\.max\.id",
            r"(.*\.)?kraft(\..*)?|cluster\.id|controller\..*|metadata\..*|early\.start\.listeners",
            r"(.*\.)?opts|(.*\.)?jmx\..*|(tools\.)?log4j.*|home|version|rest\.bootstrap\.servers",
            r"inter\.broker\..*|control\.plane\.listener\.name|client\.listener\.name|replica\..*",
            r"offsets\.topic\..*|transaction\.state\.log\..*|share\.coordinator\.state\.topic\..*",
            r"confluent\..*\.(replication\.factor|replicas|min\.isr)",
            r"group\.initial\.rebalance\.delay\.ms|log\.retention\.check\.interval\.ms",
        )
    )
)
"""ZooKeeper, KRaft, the JVM, replication, internal topics, and delays that FlyQ keeps short anyway."""
_ALWAYS_IN_EFFECT = {"unclean.leader.election.enable": "false"}


class Variable(NamedTuple):
    name: str
    value: str

    def items(self) -> list[str]:
        """Split a comma-separated value."""
        return [item for item in map(str.strip, self.value.split(",")) if item]

    def number(self) -> int:
        """Parse a whole number. Raises `ConfigError`."""
        if not NUMBER.fullmatch(self.value):
            raise self.error(f"must be a whole number, not {self.value[:100]!r}")
        return int(self.value)

    def error(self, problem: str) -> ConfigError:
        return ConfigError(f"environment {self.name}: {problem}")


class KafkaVariables:
    """Finds variables by property name, with or without Bitnami's `CFG_`, and tracks which have been read."""

    def __init__(self, env: Mapping[str, str]) -> None:
        self._by_property: dict[str, list[Variable]] = {}
        self._read: set[str] = set()
        for name in sorted(env):
            value = _unquote(env[name].strip())
            if name.startswith("KAFKA_") and value and not is_service_link(name, value):
                key = name.removeprefix("KAFKA_").removeprefix("CFG_").lower().replace("_", ".")
                self._by_property.setdefault(key, []).append(Variable(name, value))

    @property
    def has_bitnami_prefix(self) -> bool:
        return any(variable.name.startswith("KAFKA_CFG_") for same in self._by_property.values() for variable in same)

    def get(self, *keys: str) -> Variable | None:
        """Return the first of these properties that is set. Raises `ConfigError` if its value is not known."""
        self._read.update(keys)
        for key in keys:
            if files := self._by_property.get(f"{key}.file"):  # Bitnami's image reads the value from that file
                raise files[0].error(f"FlyQ does not read values from files; set {files[0].name[:-5]} instead")
        found = next((self._by_property[key] for key in keys if key in self._by_property), None)
        if found is None:
            return None
        if len({variable.value for variable in found}) > 1:
            raise ConfigError(f"{' and '.join(variable.name for variable in found)} differ; keep one of them")
        return found[0]

    def ignored(self) -> list[str]:
        """Return the names of the variables that were not read, although they would change a Kafka broker."""
        return sorted(
            variable.name
            for key, variables in self._by_property.items()
            if key not in self._read and not _WITHOUT_MEANING.fullmatch(key)
            for variable in variables
            if _ALWAYS_IN_EFFECT.get(key) != variable.value.lower()
        )


def _unquote(value: str) -> str:
    """Remove the quotes that Compose keeps in `- NAME="value"`."""
    return value[1:-1].strip() if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'" else value
