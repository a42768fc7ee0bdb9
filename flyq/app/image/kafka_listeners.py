"""The client listeners that `KAFKA_*` variables declare, by Kafka's rules. No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

from flyq.app.config import KAFKA_PORT
from flyq.app.config_listeners import ANY_ADDRESS, MAX_PORTS
from flyq.app.config_values import ip_address, loopback_address
from flyq.app.image.kafka_variables import KafkaVariables, Variable
from flyq.model.errors import ConfigError

_PLAINTEXT = "PLAINTEXT"
_SECURED = ("SSL", "SASL_PLAINTEXT", "SASL_SSL")
_LISTENER = re.compile(r"([\w.-]+)://(\[[0-9A-Fa-f:.]+\]|[\w.-]*):([0-9]{1,5})", re.ASCII)


class _Entry(NamedTuple):
    """`NAME://host:port`, and the variable that it came from."""

    name: str
    host: str
    port: int
    variable: Variable


class DeclaredListener(NamedTuple):
    """A listener, with the names of the variables that gave its port and its advertised address.

    `host` is the address or name to bind, or empty for all IPv4 and IPv6 interfaces.
    """

    name: str
    host: str
    port: int
    advertised_host: str
    advertised_port: int
    port_variable: str
    address_variable: str


def refuse_security(variable: Variable, what: str) -> ConfigError:
    return variable.error(
        f"{what}, but KAFKA_* variables can only set up a broker without TLS, logins and ACLs; secure FlyQ with a "
        "configuration file, as in docs/operations/security.md"
    )


def declared_listeners(
    variables: KafkaVariables, consent: Variable | None, host_name: Callable[[], str], warnings: list[str]
) -> list[DeclaredListener]:
    """Return the advertised client listeners; none if no variable declares one. Raises `ConfigError`.

    `consent` is a variable that allows Kafka's default listener. `host_name` is advertised in place of an empty host.
    """
    bound, advertised = _entries(variables.get("listeners")), _entries(variables.get("advertised.listeners"))
    if not advertised:
        bound, advertised = _without_advertised_listeners(variables, bound, consent)
    named = variables.get("controller.listener.names")
    controllers = {"CONTROLLER"} if named is None else {name.upper() for name in named.items()}
    if named is None and (inter_broker := variables.get("inter.broker.listener.name")):
        controllers.discard(inter_broker.value.upper())
    _check_protocols(variables, [*bound, *advertised], controllers)
    ports = {entry.name: entry for entry in bound if entry.name not in controllers}
    listeners = []
    for entry in advertised or ports.values():
        if entry.name in controllers:
            continue
        if advertised and entry.host and entry.host in ANY_ADDRESS:
            raise entry.variable.error(
                f"clients cannot connect to {entry.host}; advertise the service's name to other containers, and "
                "localhost to the host"
            )
        address = host_name() if entry.host in ANY_ADDRESS else entry.host, entry.port
        port, host = ports.get(entry.name, entry), _bind_host(entry.name, ports)
        listeners.append(
            DeclaredListener(entry.name, host, port.port, *address, port.variable.name, entry.variable.name)
        )
    if not listeners and (entries := advertised or bound):
        raise entries[0].variable.error("there are only controller listeners; advertise a listener for clients")
    warnings += [
        f"the listener {name} of {entry.variable.name} is not advertised, so port {entry.port} stays closed"
        for name, entry in ports.items()
        if all(name != listener.name for listener in listeners)
    ]
    _check_ports(listeners)
    if not bound and (consent or variables.has_bitnami_prefix):
        return _with_bitnami_port(listeners, warnings)
    return listeners


def _bind_host(name: str, bound: Mapping[str, _Entry]) -> str:
    """Return the address or name that a listener is restricted to, or an empty string for all interfaces."""
    if (entry := bound.get(name)) is not None:
        return _restriction(entry.host)
    # Kafka refuses an advertised listener that is not bound, so a misspelled name must not lift a restriction.
    hosts = [_restriction(other.host) for other in bound.values()]
    return next(filter(loopback_address, hosts), "") or next(filter(None, hosts), "")


def _restriction(host: str) -> str:
    address = ip_address(host)
    if address is not None and address.is_unspecified:
        return ""
    return loopback_address(host) or (host if address is None else str(address))


def _with_bitnami_port(listeners: list[DeclaredListener], warnings: list[str]) -> list[DeclaredListener]:
    """Bind PLAINTEXT to 9092, as Bitnami's image does by default, and also to the advertised port."""
    plaintext = next((listener for listener in listeners if listener.name == _PLAINTEXT), None)
    if plaintext is None or any(listener.port == KAFKA_PORT for listener in listeners):
        return listeners
    if len(listeners) > MAX_PORTS:
        warnings.append(f"port {KAFKA_PORT} stays closed, because the limit is {1 + MAX_PORTS} ports")
        return listeners
    return [*(one._replace(port=KAFKA_PORT) if one is plaintext else one for one in listeners), plaintext]


def _entries(variable: Variable | None) -> list[_Entry]:
    if variable is None:
        return []
    entries: dict[str, _Entry] = {}
    for text in variable.items():
        entry = _entry(variable, text)
        if entries.setdefault(entry.name, entry) is not entry:
            raise variable.error(f"the listener {entry.name} appears twice; give each listener its own name")
    return list(entries.values())


def _entry(variable: Variable, text: str) -> _Entry:
    if "_{" in text:
        raise variable.error("FlyQ does not run commands such as HOSTNAME_COMMAND; write the host and port")
    match = _LISTENER.fullmatch(text)
    if match is None or not 0 < int(match[3]) < 65_536:
        raise variable.error(f"{text[:100]!r} is not NAME://host:port with a port from 1 to 65535")
    return _Entry(match[1].upper(), match[2], int(match[3]), variable)


def _without_advertised_listeners(
    variables: KafkaVariables, bound: list[_Entry], consent: Variable | None
) -> tuple[list[_Entry], list[_Entry]]:
    """Return the bound and advertised listeners from the properties of Kafka 2, which wurstmeister's image uses."""
    host, port = variables.get("advertised.host.name"), variables.get("advertised.port")
    bound_host, bound_port = variables.get("host.name"), variables.get("port")

    def plaintext(host: Variable | None, port: Variable | None) -> list[_Entry]:
        if (variable := host or port or consent) is None:
            return []
        number = _entry(port, f"{_PLAINTEXT}://:{port.value}").port if port else KAFKA_PORT
        return [_entry(variable, f"{_PLAINTEXT}://{host.value if host else ''}:{number}")]

    advertised = plaintext(host, port or bound_port) if host or port else []
    consent = host or port or consent
    # KAFKA_PORT alone declares nothing: applications use that name too, and may share an `env_file` with the broker.
    return bound or (plaintext(bound_host, bound_port) if consent else []), advertised


def _check_protocols(variables: KafkaVariables, entries: list[_Entry], controllers: set[str]) -> None:
    protocols = {name: name for name in (_PLAINTEXT, *_SECURED)}
    if variable := variables.get("listener.security.protocol.map"):
        for text in variable.items():
            name, _, protocol = (part.strip().upper() for part in text.partition(":"))
            if protocol not in (_PLAINTEXT, *_SECURED):
                raise variable.error(f"{text[:100]!r} is not NAME:PROTOCOL, such as INTERNAL:PLAINTEXT")
            if protocols.get(name) not in _SECURED or protocols[name] == name:  # a repeated name keeps its security
                protocols[name] = protocol
    for entry in entries:
        if (found := protocols.get(entry.name)) in _SECURED:
            raise refuse_security(entry.variable, f"the listener {entry.name} uses {found}")
        if found is None and entry.name not in controllers:
            raise entry.variable.error(
                f"the listener {entry.name} has no security protocol; if it needs neither TLS nor logins, add "
                f"{entry.name}:PLAINTEXT to KAFKA_LISTENER_SECURITY_PROTOCOL_MAP"
            )


def _check_ports(listeners: list[DeclaredListener]) -> None:
    if len(listeners) > 1 + MAX_PORTS:
        raise ConfigError(
            f"{listeners[0].address_variable} has {len(listeners)} client listeners; the limit is {1 + MAX_PORTS}"
        )
    by_port: dict[int, DeclaredListener] = {}
    for listener in listeners:
        if (other := by_port.setdefault(listener.port, listener)) is not listener:
            raise ConfigError(
                f"{listener.port_variable}: the listeners {other.name} and {listener.name} both use port "
                f"{listener.port}; give each its own port in KAFKA_LISTENERS"
            )
