"""The checks of `flyq config check` and `flyq serve --check-config` that need this machine's files and resolver."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from flyq.app.binding import BindingCheck
from flyq.app.config import BrokerConfig, is_path
from flyq.app.tls import check_tls_files, tls_paths
from flyq.host.console.pipes import is_stream
from flyq.host.filesystem import FileSystem
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError
from flyq.model.limits import MIB
from flyq.security.tls.port_tls import client_tls
from flyq.storage.datadir.directory import DIRECTORY_META


def check_on_this_machine(config: BrokerConfig, note: Callable[[str], None]) -> None:
    """Check a configuration as a starting broker does, without opening its ports or data. Blocks.

    Args:
        config: The broker's configuration.
        note: Called with a line for each warning.

    Raises:
        ConfigError: The broker would not start, or other brokers would reject it.
    """

    def warn(message: str) -> None:
        note(f"flyq: warning: {message}")

    check_tls_files(config, note)
    BindingCheck(config, warn).predict()
    for warning in (*file_warnings(_other_files(config)), *config.warnings()):
        warn(warning)


def _other_files(config: BrokerConfig) -> dict[str, str]:
    """Return the path settings whose files must exist, except those that `check_tls_files` loads."""
    paths = dict(path_settings(msgspec.structs.asdict(config)))
    paths.pop("broker.data_dir", None)  # the broker creates it
    if OsFileSystem().exists(f"{config.broker.data_dir}/{DIRECTORY_META}"):
        paths.pop("broker.first_user", None)  # only the first start reads it
    loaded = tls_paths(config)
    return {key: path for key, path in paths.items() if path not in loaded}


def path_settings(sections: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the key and value of each setting in `sections` that names a file or directory."""
    for name, value in sections.items():
        if isinstance(value, msgspec.Struct | dict):
            fields = value if isinstance(value, dict) else msgspec.structs.asdict(value)
            yield from path_settings(fields, f"{prefix}{name}.")
        elif value and is_path(prefix + name):
            yield prefix + name, value


def file_warnings(paths: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each setting whose file is unusable. That is no error: it may be on another machine."""
    for key, path in paths.items():
        try:
            _read(OsFileSystem(), key, path)
        except OSError as error:
            yield f"{key}: {path} cannot be read: {error.strerror or error}"
        except ConfigError as error:
            yield f"{key}: {error.message}"


def _read(fs: FileSystem, key: str, path: str) -> None:
    if is_stream(path):  # reading could block, or take a secret from the program that needs it
        return
    if key.endswith("folder"):
        fs.list_dir(path)
    elif not fs.read_bytes(path, limit=16 * MIB).strip():
        raise ConfigError(f"{path} is empty")
    elif key.endswith("authority"):
        client_tls(path)
