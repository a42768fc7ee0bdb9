"""A broker's `flyq.toml`, and finding such files in DIR, which has one subdirectory for each broker id."""

from __future__ import annotations

import contextlib
import os
from typing import NamedTuple

from flyq.app.config import BrokerConfig, is_path, load_config, read_toml
from flyq.app.config_listeners import ANY_ADDRESS
from flyq.app.config_values import host_names
from flyq.app.offline.member_settings import LOCAL_NAMES, join_address, own_hosts
from flyq.app.offline.new_cluster import encode_settings
from flyq.host.filesystem import FileSystem
from flyq.model.errors import ConfigError
from flyq.model.inputs.addresses import parse_address
from flyq.security.tls import certificates as pki
from flyq.storage.datadir.directory import translate_os_errors


class ConfigFile(NamedTuple):
    """The settings of a `flyq.toml` by `section.key`, as written."""

    path: str
    values: dict[str, object]

    @classmethod
    def read(cls, path: str) -> ConfigFile:
        """Read a configuration file. Raises `ConfigError`."""
        return cls(os.path.abspath(path), dict(read_toml(path)))

    def config(self) -> BrokerConfig:
        """Validate the settings. Paths stay relative; see `resolve`."""
        try:
            return load_config(None, {}, self.values)[0]
        except ConfigError as error:
            reason = error.message.partition(": ")[2] if error.message.startswith("flag ") else error.message
            raise ConfigError(f"{self.path}: {reason}") from None

    def resolve(self, path: str) -> str:
        """Return the absolute form of `path`, which is relative to the directory of this configuration file."""
        return os.path.abspath(os.path.join(os.path.dirname(self.path), path))

    def moved_to(self, path: str) -> ConfigFile:
        """Return the same settings for a file at `path`. In another directory, their paths become absolute."""
        if os.path.dirname(path) == os.path.dirname(self.path):
            return ConfigFile(path, self.values)
        absolute = {key: self.resolve(str(value)) for key, value in self.values.items() if value and is_path(key)}
        return ConfigFile(path, self.values | absolute)

    def encode(self) -> bytes:
        return encode_settings(self.values)

    def client_address(self) -> str:
        """Return the `host:port` at which clients reach this cluster member."""
        config = self.config()
        listen = config.listen
        if listen.advertise:
            host, port = parse_address(listen.advertise)
            return join_address(host, port or listen.port)
        host = config.cluster.entry(config.broker.id).host if listen.host in ANY_ADDRESS else listen.host
        return join_address(host.strip("[]"), listen.port)

    def additional_names(self, fs: FileSystem) -> set[str]:
        """Return the names in `listen.names` or the certificate, except the broker's own addresses."""
        config = self.config()
        names = set(config.listen.names)
        with contextlib.suppress(OSError):  # the certificate may be only on the broker's machine
            for name in pki.host_names(
                fs.read_bytes(self.resolve(config.peer.certificate or config.listen.certificate))
            ):
                with contextlib.suppress(ConfigError):  # such as a wildcard from another CA
                    names.update(host_names(name))
        return names.difference(LOCAL_NAMES, (host.lower().removesuffix(".") for host in own_hosts(config)))


def find_configs(fs: FileSystem, directory: str) -> list[str]:
    """Return the paths of all DIR/ID/flyq.toml files, sorted by broker id."""
    return _configs(fs, directory, sorted(filter(str.isdecimal, _entries(fs, directory)), key=int))


def find_renamed_configs(fs: FileSystem, directory: str, cluster_id: str) -> list[ConfigFile]:
    """Return this cluster's valid configurations in subdirectories that were renamed, such as DIR/1.lost."""
    names = [name for name in _entries(fs, directory) if not (name.isdecimal() or name.startswith("."))]
    return read_configs(_configs(fs, directory, names), cluster_id)


def read_configs(paths: list[str], cluster_id: str) -> list[ConfigFile]:
    """Return those of the files that are valid configurations of this cluster's members."""
    found = []
    for path in paths:
        with contextlib.suppress(ConfigError):
            config = (file := ConfigFile.read(path)).config()
            if config.broker.cluster_id == cluster_id and config.cluster.brokers:
                found.append(file)
    return found


def _entries(fs: FileSystem, directory: str) -> list[str]:
    with translate_os_errors(f"reading {directory}", directory):
        return fs.list_dir(directory) if fs.is_dir(directory) else []


def _configs(fs: FileSystem, directory: str, names: list[str]) -> list[str]:
    return [path for name in names if fs.exists(path := f"{directory}/{name}/flyq.toml")]
