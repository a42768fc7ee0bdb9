"""The settings and certificate names of a cluster member. No I/O.

`cluster init`, `cluster secure`, `cluster grow`, `brokers add` and `brokers replace` all decide them here, so that a
broker's files do not depend on the command that wrote them.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from flyq.app.config import BrokerConfig, load_settings
from flyq.app.config_cluster import Member
from flyq.app.config_listeners import ANY_ADDRESS
from flyq.app.config_values import host_names, is_loopback
from flyq.model.inputs.addresses import parse_address
from flyq.security.tls.certificates import KeyPair, issue_node
from flyq.security.tls.identity import Identity

PEER_FILES = {"peer.authority": "authority.pem", "peer.certificate": "node.pem", "peer.key": "node.key"}
LISTENER_FILES = {"listen.certificate": "node.pem", "listen.key": "node.key"}
LOCAL_NAMES = ("localhost", "127.0.0.1", "::1")


class NewBroker(NamedTuple):
    member: Member
    client_port: int
    kafka_port: int = 0
    """0 = no Kafka listener."""

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The host with the client, peer and Raft port, in the order of `ID@HOST:CLIENT:PEER:RAFT`."""
        return [(self.member.host, port) for port in (self.client_port, self.member.port, self.member.raft_port)]

    @property
    def client(self) -> str:
        """The `host:port` for native clients."""
        return join_address(self.member.host, self.client_port)

    @property
    def kafka(self) -> str:
        """The `host:port` for Kafka clients."""
        return join_address(self.member.host, self.kafka_port)


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def member_settings(
    base: Mapping[str, object],
    broker: NewBroker,
    founders: Iterable[Member],
    *,
    client_tls: bool,
    seeds: Iterable[Member] = (),
    names: Sequence[str] = (),
) -> dict[str, object]:
    """Return the settings `base`, by `section.key`, with the identity, addresses and TLS files of `broker`.

    Args:
        base: The settings that stay. If they have `listen.host`, the broker listens for clients there.
        client_tls: Whether clients connect with the broker's own certificate.
        names: Additional host names under which clients reach the broker.
    """
    member, founders = broker.member, list(founders)
    listen_keys = {key: value for key, value in base.items() if key.startswith("listen.")}
    listen = load_settings(None, {}, {"listen.host": member.host} | listen_keys).section("listen")
    values: dict[str, object] = {
        "broker.id": member.broker_id,
        "listen.host": listen.host,
        "listen.port": broker.client_port,
    }
    # Other brokers give this broker's address to clients, so it cannot be a wildcard address.
    if listen.host in ANY_ADDRESS and not listen.advertise and not is_loopback(member.host):
        values["listen.advertise"] = broker.client
    if client_tls:  # the certificate lists the names
        values |= LISTENER_FILES
    elif names:
        values["listen.names"] = list(dict.fromkeys((*listen.names, *host_names(list(names)))))
    if broker.kafka_port:
        values |= {"kafka.enabled": True, "kafka.port": broker.kafka_port}
    values["cluster.brokers"] = list(map(str, founders))
    if member not in founders:
        values["cluster.observer"] = str(member)
    if others := [str(seed) for seed in seeds if seed.broker_id != member.broker_id]:
        values["cluster.seeds"] = others
    values |= {"peer.host": member.host, "peer.port": member.port, "peer.raft_port": member.raft_port}
    if load_settings(None, {}, {"peer.tls": base.get("peer.tls")}).section("peer").tls:
        values |= PEER_FILES
    return values | {key: value for key, value in base.items() if key not in values}


def own_hosts(config: BrokerConfig) -> list[str]:
    """Return the hosts that a broker binds or advertises, except those of listeners with another certificate."""
    hosts = [config.listen.host, config.peer.host]
    if config.cluster.brokers:
        hosts.append(config.cluster.entry(config.broker.id).host)
    hosts += [parse_address(address)[0] for address in (config.listen.advertise, config.kafka.advertise) if address]
    for listener in config.additional_listeners():
        if listener.tls is None or listener.tls.certificate == config.listen.certificate:
            hosts += [*listener.advertised_hosts, *listener.names]
    return [host.strip("[]") for host in hosts if host not in ANY_ADDRESS]


def certificate_names(config: BrokerConfig, names: Iterable[str] = ()) -> list[str]:
    """Return the hosts for a broker's certificate: its own, the loopback names, `listen.names` and `names`."""
    return list(dict.fromkeys((*own_hosts(config), *LOCAL_NAMES, *config.listen.names, *host_names(list(names)))))


def tls_files(
    config: BrokerConfig, authority: KeyPair, now: datetime.datetime, names: Iterable[str] = ()
) -> dict[str, bytes]:
    """Issue a broker's certificate, and return the content of the `PEER_FILES` by name. Raises `ConfigError`."""
    identity = Identity(config.broker.cluster_id, config.broker.id)
    pair = issue_node(authority, identity, now, certificate_names(config, names))
    return dict(zip(PEER_FILES.values(), (authority.certificate, *pair), strict=True))
