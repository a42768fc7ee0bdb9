"""Selects the `FLYQ_SECTION__KEY` variables that `flyq dev` applies.

A developer's shell may also hold the variables of an application or of a real broker. These must not prevent a start.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping

from flyq.app.config import BrokerConfig, check_variables, is_client_key, load_config, parse_value, read_environment
from flyq.app.config_values import is_loopback
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError

_OF_ANOTHER_BROKER = ("broker.data_dir", "broker.cluster_id", "cluster.", "peer.")
"""Settings with which a development broker would open a real broker's data, or take its place in a cluster."""


def usable_variables(
    env: Mapping[str, str], flags: Mapping[str, object], warn: Callable[[str], None]
) -> dict[str, str]:
    """Return the variables with which the broker can start, and call `warn` for the others.

    Raises `ConfigError` for a variable that lacks its second underscore.
    """
    check_variables(env, flags, lambda key: not is_client_key(key) and not key.startswith(_OF_ANOTHER_BROKER))
    keys = {name: key for name, key, _ in read_environment(env)}
    if foreign := [name for name, key in keys.items() if key.startswith(_OF_ANOTHER_BROKER)]:
        warn(f"ignoring {', '.join(foreign)}: flyq dev joins no cluster, and keeps data in --data-dir")
    variables = {name: env[name] for name in keys if name not in foreign}
    if not variables or (cause := _problem(variables, flags)) is None:
        return variables

    sections: dict[str, dict[str, str]] = {}
    for name, value in variables.items():
        if (problem := _problem_of_one(name, keys[name], value, cause)) is None:
            sections.setdefault(keys[name].rpartition(".")[0], {})[name] = value
        else:
            warn(f"ignoring {problem}")
    usable: dict[str, str] = {}
    # Other listeners take their defaults from `listen`.
    for section in sorted(sections, key=lambda section: section != "listen"):
        # Some settings are valid only together, such as a certificate and its key.
        if _problem(usable | sections[section], flags) is None:
            usable |= sections[section]
            continue
        for name, value in sections[section].items():
            if (problem := _problem(usable | {name: value}, flags)) is None:
                usable[name] = value
            else:
                warn(f"ignoring {name}: {problem}")
    return usable


def _problem_of_one(name: str, key: str, value: str, cause: str) -> str | None:
    """Check one variable of a set that is unusable as a whole, because of `cause`."""
    try:
        parsed = parse_value(name, key, value)
    except ConfigError as error:
        return error.message
    # An ignored variable may have been meant to protect this address.
    if key.endswith("advertise") or (key.endswith(".host") and not is_loopback(parsed)):
        return f"{name}: flyq dev stays on loopback, because it cannot use all variables: {cause}"
    return None


def _problem(variables: Mapping[str, str], flags: Mapping[str, object]) -> str | None:
    try:
        config, _ = load_config(None, variables, flags)
        _check_files(config)
        for host in {config.listen.host, *(section.host for section in config.listeners.values())}:
            if host and not is_loopback(host):
                _check_host(host)
    except ConfigError as error:
        return error.message
    return None


def _check_files(config: BrokerConfig) -> None:
    """Read the files that a starting broker reads. Raises `ConfigError`."""
    # `flyq --help` imports this module, and must not import the broker.
    from flyq.app.peers import PeerCertificateCheck
    from flyq.app.tls import load_listener_tls
    from flyq.broker.cluster.first_user import read_first_user

    fs, clock = OsFileSystem(), SystemClock()
    load_listener_tls(config, fs, clock, PeerCertificateCheck(config, fs, clock), lambda warning: None)
    if config.broker.first_user:
        read_first_user(config.broker.first_user, fs)


def _check_host(host: str) -> None:
    """Raise `ConfigError` unless this machine has the address."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except (OSError, UnicodeError) as error:  # a name with an empty or overlong label cannot be encoded
        raise ConfigError(f"cannot listen on {host}: {getattr(error, 'strerror', None) or error}") from None
