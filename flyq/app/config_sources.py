"""Where settings come from: a TOML file and `FLYQ_SECTION__KEY` in the environment. Names and values are not judged
here; both sources give `(section.key, raw value)`."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError, UsageError
from flyq.model.limits import MIB
from flyq.model.text import decode_text

_PREFIX = "FLYQ_"
_MAX_FILE = MIB
_SHORT = {"FLYQ_BOOTSTRAP_SERVERS": "client.bootstrap_servers"}
"""Short names for what is set most; they count before the long ones."""


def read_toml(path: str) -> list[tuple[str, object]]:
    """The settings of a file. Raises `ConfigError` when it cannot be read, is no TOML, or has no sections."""
    try:
        data = OsFileSystem().read_bytes(path, limit=_MAX_FILE)
    except OSError as error:
        raise ConfigError(f"configuration file {path} cannot be read: {error.strerror or error}") from None
    return parse_toml(data, path)


def parse_toml(data: bytes, path: str) -> list[tuple[str, object]]:
    """The settings in the bytes of the file `path`. Raises `ConfigError`."""
    try:
        document = tomllib.loads(decode_text(data, f"configuration file {path}"))
        repr(document)  # a hexadecimal integer of any size parses, but cannot be converted to text
    except UsageError as error:
        raise ConfigError(error.message) from None
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ConfigError(f"configuration file {path} is not valid TOML: {error}") from None
    except ValueError:
        raise ConfigError(f"configuration file {path} is not valid TOML: an integer has too many digits") from None
    return list(_flatten(path, document))


def _flatten(path: str, document: dict[str, object]) -> Iterator[tuple[str, object]]:
    for section, content in document.items():
        if not isinstance(content, dict):
            raise ConfigError(
                f"configuration file {path}: {section!r} stands outside a section; write for example [listen] above it"
            )
        for key, value in content.items():
            if section == "log" and isinstance(value, dict) and value:
                dotted = f"{key}.{next(iter(value))}"
                raise ConfigError(
                    f"configuration file {path}: {dotted!r} in [{section}]: write keys with underscores, not dots"
                )
            yield f"{section}.{key}", value


def read_environment(env: Mapping[str, str]) -> list[tuple[str, str, str]]:
    """(variable, section.key, text) of every `FLYQ_SECTION__KEY` and short name; a later one counts before an
    earlier one."""
    found = []
    for name in sorted(env):
        section, separator, key = name.removeprefix(_PREFIX).partition("__")
        if name.startswith(_PREFIX) and separator and section:
            found.append((name, f"{section.lower()}.{key.lower()}", env[name]))
    return found + [(name, key, env[name]) for name, key in _SHORT.items() if name in env]
