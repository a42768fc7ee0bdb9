"""The `[client]` settings as arguments of `connect`."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from flyq.app.config import ClientSection, Settings, check_variables, is_client_key, load_settings
from flyq.app.config_values import entries
from flyq.host.reloading import FileSecret, plain_secret
from flyq.model.errors import ConfigError

if TYPE_CHECKING:
    from ssl import SSLContext

_ARGUMENTS = {
    "client_id": "client_id",
    "request_timeout_ms": "timeout_ms",
    "connect_timeout_ms": "timeout_ms",
    "user": "user",
    "password": "password",
    "token": "token",
    "token_file": "token_file",
    "token_url": "token_url",
    "token_scope": "token_scope",
    "token_parameters": "token_parameters",
    "rack": "rack",
}
"""The `[client]` key for each argument."""

_FILE_KEYS = ("authority", "certificate", "key", "token_file")
_SECRET_KEYS = ("password", "token")
_OWNER_KEYS = ("bootstrap_servers", "user", "token_url")
"""The keys that say whose secret a file has, and where it may be sent."""


def connection_settings(file: str | os.PathLike[str] | None = None) -> dict[str, Any]:
    """Read the connection from `FLYQ_*` variables and a file, as the `flyq` command does.

    Use it as `flyq.connect(**flyq.connection_settings())`, or with `flyq.sync.connect`. Variables take precedence over
    the file. The call blocks while it reads the file and the certificates. A client reads them again for each
    connection, so it follows a renewed password, token or certificate.

    Args:
        file: A TOML file with a `[client]` section, such as `client.toml`. By default, that in `FLYQ_CONFIG`.

    Returns:
        Keyword arguments for `connect`: `bootstrap`, which defaults to `localhost:7171`, and those that are configured.

    Raises:
        ConfigError: A file cannot be read, a setting is unknown or invalid, or a variable lacks its second
            underscore.
    """
    check_variables(os.environ, {}, is_client_key)
    path = os.environ.get("FLYQ_CONFIG") or None if file is None else os.fspath(file)
    settings = load_settings(path, os.environ, {})
    section = client_section(settings, path)
    arguments: dict[str, Any] = {"bootstrap": section.bootstrap_servers}
    for argument, key in _ARGUMENTS.items():
        if settings.origins[f"client.{key}"] != "default":
            value = getattr(section, key)
            arguments[argument] = plain_secret(value) if isinstance(value, FileSecret) else value
    if (context := tls_context(section)) is not None:
        arguments["ssl"] = context
    return arguments


def client_section(settings: Settings, path: str | None) -> ClientSection:
    """Return the `[client]` settings. A secret from the file at `path` remembers it, so that it is read again."""
    section: ClientSection = settings.section("client")
    # An application that a command imports may change the directory.
    files = {key: os.path.abspath(file) for key in _FILE_KEYS if (file := getattr(section, key))}
    section = msgspec.structs.replace(section, **files)
    if path is None:
        return section
    from_file: dict[str, str] = {
        key: getattr(section, key)
        for key in (*_OWNER_KEYS, *_SECRET_KEYS)
        if settings.origins[f"client.{key}"].startswith("file ")
    }
    owner: dict[str, str] = {key: from_file[key] for key in _OWNER_KEYS if key in from_file}
    path = os.path.abspath(path)
    secrets = {
        key: FileSecret.of(text, path, partial(_read_secret, path, key, owner))
        for key in _SECRET_KEYS
        if (text := from_file.get(key))
    }
    return msgspec.structs.replace(section, **secrets)


def _read_secret(path: str, key: str, owner: dict[str, str]) -> str:
    """Read a secret again. `owner` has the settings that say whose secret it is. Raises `ConfigError`."""
    section = load_settings(path, {}, {}).section("client")
    for name, value in owner.items():
        if not _is_same_owner(name, value, getattr(section, name)):
            raise ConfigError(f"client.{name} has changed in {path}, which takes effect only at a restart")
    if not (secret := str(getattr(section, key))):
        raise ConfigError(f"{path} no longer has client.{key}")
    return secret


def _is_same_owner(key: str, old: str, new: str) -> bool:
    """Bootstrap servers that have an address in common are taken for the same cluster."""
    if key == "bootstrap_servers":
        return not set(entries(old, "addresses")).isdisjoint(entries(new, "addresses"))
    return old == new


def tls_context(section: ClientSection) -> SSLContext | None:
    """Load the TLS context from its files, or return None for plaintext. Raises `ConfigError`."""
    if not (section.tls or section.authority or section.certificate):
        return None
    from flyq.security.tls.port_tls import client_tls

    return client_tls(section.authority, section.certificate, section.key)
