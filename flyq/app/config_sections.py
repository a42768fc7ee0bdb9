"""Sections that may occur several times under different names, such as `[listeners.NAME]`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from flyq.app.config_values import Key
from flyq.model.errors import ConfigError
from flyq.model.nearest import did_you_mean

_NAME = re.compile(r"[a-z][a-z0-9]*(_[a-z0-9]+)*")
_MAX_NAME = 20


def is_section_name(name: str) -> bool:
    return len(name) <= _MAX_NAME and _NAME.fullmatch(name) is not None


class NamedSections(NamedTuple):
    """The definition of the `[PREFIX.NAME]` sections, whose variables are `FLYQ_PREFIX__NAME__KEY`.

    Attributes:
        noun: What one section configures.
        example_name: With `example_key`, a setting that messages give as an example.
    """

    prefix: str
    section: type[msgspec.Struct]
    keys: Mapping[str, Key]
    noun: str
    example_name: str
    example_key: str

    @property
    def example_header(self) -> str:
        return f"[{self.prefix}.{self.example_name}]"

    def key_definition(self, key: str) -> Key:
        """Return the definition of `PREFIX.NAME.KEY`. Raises `ConfigError`."""
        name, separator, field = key.removeprefix(f"{self.prefix}.").rpartition(".")
        if not separator:
            variable = f"FLYQ_{self.prefix}__{self.example_name}__{self.example_key}".upper()
            raise ConfigError(
                f"{key!r} lacks a {self.noun} name or a key; use a section such as {self.example_header}, or a "
                f"variable such as {variable}"
            )
        self.check_name(name)
        if field not in self.keys:
            raise ConfigError(f"unknown setting {key!r}{did_you_mean(field, self.keys)}")
        return self.keys[field]

    def check_name(self, name: str) -> None:
        """Raise `ConfigError` unless a section may have this name."""
        if not is_section_name(name):
            raise ConfigError(
                f"{name[:100]!r} is not a {self.noun} name; use at most {_MAX_NAME} lowercase letters, digits and "
                "single underscores, starting with a letter"
            )

    def flatten(self, content: object) -> Iterator[tuple[str, object]]:
        """Yield the settings in a TOML document's value for `prefix`. Raises `ConfigError`."""
        if not isinstance(content, dict):
            raise ConfigError(f"write each {self.noun} as a section with its name, such as {self.example_header}")
        for name, section in content.items():
            if not isinstance(section, dict):
                yield f"{self.prefix}.{name}", section  # `key_definition` explains what is missing
            elif not section:
                raise ConfigError(f"[{self.prefix}.{name[:100]}] is empty; set its {self.example_key}")
            else:
                yield from ((f"{self.prefix}.{name}.{field}", value) for field, value in section.items())

    def collect(self, values: Mapping[str, object]) -> dict[str, Any]:
        """Return the sections by name, given all parsed settings."""
        fields: dict[str, dict[str, object]] = {}
        for key, value in values.items():
            if key.startswith(f"{self.prefix}."):
                _, name, field = key.split(".")
                fields.setdefault(name, {})[field] = value
        return {name: self.section(**fields[name]) for name in sorted(fields)}
