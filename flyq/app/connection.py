"""The `[client]` settings as arguments of `connect`."""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING, Any

from flyq.app.config import ClientSection, load_settings, misspelled_variables

if TYPE_CHECKING:
    from ssl import SSLContext

_log = logging.getLogger("flyq.client")

_ARGUMENTS = {
    "client_id": "client_id",
    "request_timeout_ms": "timeout_ms",
    "connect_timeout_ms": "timeout_ms",
    "user": "user",
    "password": "password",
    "token": "token",
}
"""The `[client]` key for each argument."""


def connection_settings(file: str | os.PathLike[str] | None = None) -> dict[str, Any]:
    """Read the connection from `FLYQ_*` variables and a file, as the `flyq` command does.

    Use it as `flyq.connect(**flyq.connection_settings())`, or with `flyq.sync.connect`. Variables take precedence over
    the file. The call blocks while it reads the file and the certificates.

    Args:
        file: A TOML file with a `[client]` section, such as `client.toml`. By default, that in `FLYQ_CONFIG`.

    Returns:
        Keyword arguments for `connect`: `bootstrap`, which defaults to `localhost:7171`, and those that are configured.

    Raises:
        ConfigError: A file cannot be read, or a setting is unknown or invalid.
    """
    for typed, name in misspelled_variables(os.environ).items():
        _log.warning("ignoring the variable %s; the setting is %s", typed, name)
    path = os.environ.get("FLYQ_CONFIG") or None if file is None else os.fspath(file)
    settings = load_settings(path, os.environ, {})
    section = settings.section("client")
    arguments = {"bootstrap": section.bootstrap_servers}
    for argument, key in _ARGUMENTS.items():
        if settings.origins[f"client.{key}"] != "default":
            arguments[argument] = getattr(section, key)
    if (context := tls_context(section)) is not None:
        arguments["ssl"] = context
    return arguments


def tls_context(section: ClientSection) -> SSLContext | None:
    """Load the TLS context from its files, or return None for plaintext. Raises `ConfigError`."""
    if not (section.tls or section.authority or section.certificate):
        return None
    from flyq.security.tls.port_tls import client_tls

    return client_tls(section.authority, section.certificate, section.key)
