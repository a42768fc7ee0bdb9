"""Compare the host that each port advertises with its bound addresses and its certificate. No I/O.

A mismatch causes only a warning. The broker must start, because all of its clients may be on this machine, or a proxy
may forward the address. And it never binds more than its configuration says, because that could expose it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from flyq.app.config import BrokerConfig
from flyq.app.config_listeners import ANY_ADDRESS, Listener
from flyq.app.config_values import ip_address, loopback_address
from flyq.gateway.origin import is_among, split_host
from flyq.model.errors import ConfigError
from flyq.model.listeners import CLIENT, KAFKA, endpoint_name
from flyq.security.tls.port_tls import PortFiles

PEER = "peer"
"""Stands for the peer port and the Raft port, which bind the same host and advertise the same host."""


class Advertisement(NamedTuple):
    """The host that a port binds, and the host at which others are told to connect to it.

    Attributes:
        section: The configuration section whose `host` is bound.
        host: The value of that setting.
        advertised: Empty if each client is given the address that it connected to.
        setting: The setting that changes `advertised`.
        is_forwarded: The advertised port is not the bound one, so a proxy or address translation is intended.
        tls: The files whose certificate must name `advertised`. None for plaintext, and for the ports between brokers,
            which verify a certificate's broker id instead of its host names.
    """

    section: str
    host: str
    advertised: str
    setting: str
    is_forwarded: bool = False
    tls: PortFiles | None = None

    @property
    def name_to_resolve(self) -> str:
        """The advertised name if `binding_warning` needs its addresses; otherwise empty, which saves a lookup."""
        is_known = self.advertised == self.host or ip_address(self.advertised) or loopback_address(self.advertised)
        if is_known or self.is_forwarded or self.host in ANY_ADDRESS or loopback_address(self.host):
            return ""
        return self.advertised


def parse_advertised(text: str, port: int, key: str = "listen.advertise") -> tuple[str, int] | None:
    """Parse `host:port`, or `host` with `port` as the default. Return None for empty text. Raises `ConfigError`."""
    if not text:
        return None
    parsed = split_host(text)
    if parsed is None or parsed[1] == 0:
        raise ConfigError(f"{key}: {text[:100]!r} is not host:port")
    return parsed[0], parsed[1] or port


def default_advertised_host(host: str) -> str:
    """Return a host at which clients on this machine reach a port that binds `host`."""
    if host == "::":  # such a socket does not accept IPv4
        return "::1"
    return "127.0.0.1" if host in ANY_ADDRESS else host


def advertisements(config: BrokerConfig) -> dict[str, Advertisement]:
    """Return the advertisement of each port, by endpoint name. Raises `ConfigError`."""
    found = dict(_of_default_listener(config))
    for listener in config.additional_listeners():
        found |= _of_additional_listener(listener, bool(config.listeners[listener.name].kafka_advertise))
    if config.cluster.brokers:
        peer, own = config.peer, config.cluster.entry(config.broker.id)
        setting = "cluster.observer" if config.cluster.observer else "cluster.brokers"
        is_forwarded = own.port != peer.port and own.raft_port != peer.raft_port
        found[PEER] = Advertisement("peer", peer.host, own.host, setting, is_forwarded)
    return found


def _of_default_listener(config: BrokerConfig) -> Iterator[tuple[str, Advertisement]]:
    listen, kafka = config.listen, config.kafka
    own_host = "" if listen.host in ANY_ADDRESS else listen.host
    host, port = parse_advertised(listen.advertise, listen.port) or (own_host, listen.port)
    tls = config.default_tls_files() if listen.certificate else None
    default = Advertisement("listen", listen.host, host, "listen.advertise", tls=tls)
    # A standalone broker gives its own clients the address that they connected to, but other brokers cannot.
    is_advertised = listen.advertise or config.cluster.brokers
    yield CLIENT, default._replace(advertised=host if is_advertised else "", is_forwarded=port != listen.port)
    if not kafka.enabled:
        return
    if own := parse_advertised(kafka.advertise, kafka.port, "kafka.advertise"):
        default = default._replace(advertised=own[0], setting="kafka.advertise", is_forwarded=own[1] != kafka.port)
    yield KAFKA, default


def _of_additional_listener(listener: Listener, has_kafka_address: bool) -> Iterator[tuple[str, Advertisement]]:
    section = f"listeners.{listener.name}"
    kafka_key = "kafka_advertise" if has_kafka_address else "advertise"
    for protocol, port, key in ((CLIENT, listener.client, "advertise"), (KAFKA, listener.kafka, kafka_key)):
        if port is not None:
            is_forwarded = port.advertised_port not in (None, port.port)
            yield (
                endpoint_name(protocol, listener.name),
                Advertisement(
                    section, listener.host, port.advertised_host, f"{section}.{key}", is_forwarded, listener.tls
                ),
            )


def binding_warning(port: Advertisement, bound: Sequence[str], resolved: Sequence[str] = ()) -> str:
    """Return why the advertised host does not lead to the port, and the fix; or an empty string.

    Args:
        port: The port's settings.
        bound: The IP addresses of its sockets.
        resolved: The IP addresses of `port.name_to_resolve` on this machine; none if they are unknown.
    """
    section, host, advertised = port.section, port.host, port.advertised
    addresses, is_local = " and ".join(bound), all(map(loopback_address, bound))
    if is_local and not loopback_address(host):
        name = advertised or host
        also = "" if section == "peer" or advertised not in ("", host) else f' and {port.setting} = "{name}"'
        return (
            f"{section}.host is {host}, which this machine resolves only to the loopback address {addresses}, so other "
            f"machines cannot connect. If they must, give {host} this machine's network address in /etc/hosts, or set "
            f'{section}.host = "0.0.0.0"{also}; then restart the broker'
        )
    if port.is_forwarded or not advertised:
        return ""
    mismatch = f"{port.setting} names {advertised}, but {section}.host binds only {addresses}"
    if is_local and not loopback_address(advertised):
        return (
            f"{mismatch}, a loopback address, so other machines cannot connect unless a proxy forwards the port. If "
            f'they must, set {section}.host = "0.0.0.0"'
        )
    if resolved and all(map(loopback_address, resolved)) and not set(resolved) & set(bound):
        return (
            f"{mismatch}, and this machine resolves that name to {' and '.join(resolved)}, so programs on this machine "
            f'cannot connect. Correct the name\'s address in /etc/hosts, or set {section}.host = "0.0.0.0"'
        )
    if (address := ip_address(advertised)) and all((":" in one) != (address.version == 6) for one in bound):
        return (
            f"{mismatch}, which does not accept IPv{address.version} connections. Unless a proxy forwards the port, "
            f"set {section}.host to an IPv{address.version} address"
        )
    return ""


def missing_advertisement_warning(ports: dict[str, Advertisement]) -> str:
    """Return a warning if other machines' brokers would send clients to a loopback address; or an empty string."""
    client, peer = ports[CLIENT], ports.get(PEER)
    if client.advertised or peer is None or loopback_address(peer.advertised):
        return ""
    host = f"[{peer.advertised}]" if ":" in peer.advertised else peer.advertised
    return (
        "listen.host binds all addresses and listen.advertise is not set, so other brokers tell clients that this "
        f"broker is at {default_advertised_host(client.host)}. Set listen.advertise to the host that clients use, such "
        f'as "{host}"'
    )


def certificate_warnings(ports: Collection[Advertisement], files: PortFiles, names: frozenset[str]) -> list[str]:
    """Return a warning for each host that a port with these files advertises, and that `names` do not cover."""
    warnings = (
        f"{port.section} advertises {port.advertised}, which {files.certificate} does not name, so clients will reject "
        f"the certificate; add the name with `flyq admin certificates renew --name {port.advertised}`"
        for port in ports
        if port.tls == files and port.advertised and not _is_certified(port.advertised, names)
    )
    return list(dict.fromkeys(warnings))


def _is_certified(host: str, names: frozenset[str]) -> bool:
    if (address := ip_address(host)) is not None:
        return address in map(ip_address, names)
    return is_among(host.lower().removesuffix("."), names)
