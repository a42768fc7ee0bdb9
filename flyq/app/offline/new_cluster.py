"""Plan and write a new cluster's ID, certificates, configuration and initial Raft state.

DIR/authority.pem, authority.key (0600)            the CA; keep its key off the brokers
DIR/client.toml (0600)                             CLI settings for `--config`; written last
DIR/<id>/flyq.toml                                 for `flyq serve -c`; paths are relative to this file
DIR/<id>/authority.pem, node.pem, node.key (0600)  TLS files for peers and clients
DIR/<id>/first-user (0600)                         initial superuser; removable after the first start
DIR/<id>/data/raft                                 Raft state; distinguishes a new broker from one that lost its disk
"""

from __future__ import annotations

import datetime
import itertools
import re
import secrets
from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

import msgspec

from flyq.app.config import DEFAULT_PORT, load_config, parse_value
from flyq.app.config_cluster import PEER_PORT, RAFT_PORT, check_membership, parse_member
from flyq.app.config_values import host_names, is_loopback
from flyq.app.offline.member_settings import NewBroker, member_settings, tls_files
from flyq.app.offline.named_files import NamedFiles
from flyq.host.filesystem import FileSystem, write_durably
from flyq.host.os_filesystem import write_private
from flyq.model.errors import FlyqError, StorageFailed, UsageError
from flyq.raft.store.member_store import MemberStore
from flyq.security.authn.verifier import new_credentials, write_verifier
from flyq.security.tls.certificates import KeyPair, create_authority
from flyq.storage.datadir.voters import VoterSet, write_voters

FIRST_USER = "admin"
_STAGING_DIR = ".new-cluster"
"""Files are first written to this directory, so that those left by a crash cannot be mistaken for a cluster."""
_BROKER = re.compile(r"([0-9]{1,10})@((?:\w+://)?(?:\[[^\]]*\]|[^:]*))(?::([0-9]+))?(?::([0-9]+))?(?::([0-9]+))?")
_DEFAULT_PORTS = (DEFAULT_PORT, PEER_PORT, RAFT_PORT)
_PORT_STEP = 100


class Inherited(NamedTuple):
    """What a new cluster takes from another one: files for DIR, `settings` by broker id, and files for each DIR/ID."""

    authority: KeyPair | None = None
    cluster_files: Mapping[str, bytes] = {}
    settings: Mapping[int, Mapping[str, object]] = {}
    broker_files: Mapping[str, bytes] = {}
    copies: NamedFiles = NamedFiles()


class Plan(NamedTuple):
    cluster_id: str
    brokers: tuple[NewBroker, ...]
    peer_tls: bool = True
    security: bool = True
    """Whether clients must use TLS and authenticate."""
    names: tuple[str, ...] = ()
    """Additional host names under which clients reach the brokers."""
    racks: Mapping[int, str] = {}
    inherited: Inherited = Inherited()

    @property
    def bootstrap_servers(self) -> str:
        return ",".join(broker.client for broker in self.brokers)

    @property
    def kafka_bootstrap_servers(self) -> str:
        return ",".join(broker.kafka for broker in self.brokers if broker.kafka_port)

    @property
    def is_network_exposed(self) -> bool:
        """Whether any broker listens on a non-loopback address."""
        return not all(is_loopback(broker.member.host) for broker in self.brokers)


def parse_broker(text: str, ports: tuple[int, int, int] = (0, 0, 0)) -> NewBroker:
    """Parse `id@host[:client_port[:peer_port[:raft_port]]]`. Raises `UsageError`.

    `ports` that are not 0 take the place of the defaults.
    """
    match = _BROKER.fullmatch(text)
    if match is None or not match[2]:
        raise UsageError(f"a broker must be id@host or id@host:client_port:peer_port:raft_port, not {text[:100]!r}")
    client, peer, raft = (
        int(given.lstrip("0")[:6] or "0") if given else port or default
        for given, port, default in zip(match.groups()[2:], ports, _DEFAULT_PORTS, strict=True)
    )
    if not 0 < client <= 65_535:
        raise UsageError(f"{text!r}: the port must be from 1 to 65535, not {client}")
    try:
        return NewBroker(parse_member(f"{int(match[1])}@{match[2]}:{peer}:{raft}"), client)
    except FlyqError as error:
        raise UsageError(error.message) from None


def parse_broker_beside(text: str, used: Container[tuple[str, int]]) -> NewBroker:
    """Like `parse_broker`, but raise the ports that `text` omits, in equal steps, until none of them is `used`."""
    broker, given = parse_broker(text), _count_given_ports(text)
    client, peer, raft = _DEFAULT_PORTS
    while any(address in used for address in broker.addresses[given:]):
        client, peer, raft = client + _PORT_STEP, peer + _PORT_STEP, raft + _PORT_STEP
        broker = parse_broker(text, (client, peer, raft))
    return broker


def _count_given_ports(text: str) -> int:
    match = _BROKER.fullmatch(text)
    return sum(map(bool, match.groups()[2:])) if match else 0


def _parse_founders(texts: Sequence[str]) -> tuple[NewBroker, ...]:
    """Given ports stay. Of the brokers that omit theirs, the first on each host gets the lowest."""
    claimed = [parse_broker(text).addresses[: _count_given_ports(text)] for text in texts]
    brokers = []
    for index, text in enumerate(texts):
        brokers.append(parse_broker_beside(text, set().union(*claimed[:index], *claimed[index + 1 :])))
        claimed[index] = brokers[-1].addresses
    return tuple(brokers)


def make_plan(
    brokers: Sequence[str],
    cluster_id: str = "",
    *,
    peer_tls: bool = True,
    security: bool = True,
    insecure: bool = False,
    names: Sequence[str] = (),
    kafka_ports: Sequence[int] = (),
    racks: Sequence[str] = (),
) -> Plan:
    """Validate the arguments and plan a cluster. Raises `UsageError` or `ConfigError`."""
    parsed = _parse_founders(brokers)
    if kafka_ports:
        parsed = with_kafka_ports(parsed, kafka_ports)
    by_id = {broker.member.broker_id: broker.member for broker in parsed}
    if len(by_id) != len(parsed):
        raise UsageError("a broker ID is given twice")
    try:
        names = host_names(list(names))
    except FlyqError as error:
        raise UsageError(f"--name: {error.message}") from None
    plan = Plan(cluster_id or secrets.token_hex(8), parsed, peer_tls, security, names, _racks(list(by_id), racks))
    if parsed:
        check_membership(parsed[0].member.broker_id, plan.cluster_id, by_id)
    else:
        raise UsageError("no brokers are given")
    used_ports: set[tuple[str, int]] = {(m.host, port) for m in by_id.values() for port in (m.port, m.raft_port)}
    for broker in parsed:
        for port, address in ((broker.client_port, broker.client), (broker.kafka_port, broker.kafka)):
            if port and (broker.member.host, port) in used_ports:
                raise UsageError(f"{address} is given twice; brokers on the same host need different ports")
            used_ports.add((broker.member.host, port))
    if plan.is_network_exposed and not (security or insecure):
        raise UsageError(
            "without security, anyone on the network has full access to the brokers; pass --insecure if the network "
            "is trusted"
        )
    return plan


def _racks(broker_ids: Sequence[int], racks: Sequence[str]) -> dict[int, str]:
    if not racks:
        return {}
    if len(racks) not in (1, len(broker_ids)) or not all(racks):
        raise UsageError("--rack must name one rack for each broker, in the order of --brokers, or one for all")
    for rack in racks:
        check_rack(rack)
    return dict(zip(broker_ids, itertools.cycle(racks)))


def check_rack(rack: str) -> None:
    """Raise `UsageError` or `ConfigError` if a broker cannot have this rack."""
    if not (rack.isascii() and rack.isprintable()):
        raise UsageError("a rack name must contain only printable ASCII characters")
    parse_value("--rack", "broker.rack", rack)


def with_kafka_ports(brokers: Sequence[NewBroker], ports: Sequence[int]) -> tuple[NewBroker, ...]:
    """Assign Kafka ports: one per broker, or a single base port that is incremented for brokers on the same host."""
    if len(ports) == 1:
        hosts = [broker.member.host for broker in brokers]
        ports = [ports[0] + hosts[:index].count(host) for index, host in enumerate(hosts)]
    if len(ports) != len(brokers) or not all(0 < port <= 65_535 for port in ports):
        raise UsageError("give --kafka-port once, or once per broker; all Kafka ports must be from 1 to 65535")
    return tuple(broker._replace(kafka_port=port) for broker, port in zip(brokers, ports, strict=True))


def check_no_existing_files(fs: FileSystem, directory: str, plan: Plan) -> None:
    """Raise `UsageError` if any file or directory of the plan already exists."""
    names = ["authority.pem", "authority.key", "client.toml", *(str(b.member.broker_id) for b in plan.brokers)]
    existing = [name for name in (*names, *plan.inherited.cluster_files) if fs.exists(f"{directory}/{name}")]
    if existing:
        raise UsageError(
            f"{directory} already contains {', '.join(existing)}; nothing was changed: choose another directory. These "
            "entries may hold the records and keys of an existing cluster"
        )


def write_cluster(fs: FileSystem, directory: str, plan: Plan, now: datetime.datetime) -> None:
    """Write all files of the cluster to `directory`, which must have no trailing slash.

    `client.toml` appears last, so its presence means that the cluster is complete. Raises `UsageError` if an entry
    already exists, and `StorageFailed` if a write fails.
    """
    check_no_existing_files(fs, directory, plan)
    staging_dir = f"{directory}/{_STAGING_DIR}"
    try:
        fs.remove_tree(staging_dir)
        fs.make_dirs(staging_dir)
        authority = plan.inherited.authority or create_authority(plan.cluster_id, now)
        write_files(fs, staging_dir, plan.inherited.cluster_files)
        write_files(fs, staging_dir, {"authority.pem": authority.certificate, "authority.key": authority.key})
        password = secrets.token_urlsafe(24)
        first_user = write_verifier(FIRST_USER, *new_credentials(password))
        for broker in plan.brokers:
            _write_broker(fs, f"{staging_dir}/{broker.member.broker_id}", plan, broker, authority, now)
            if plan.security:
                write_private(f"{staging_dir}/{broker.member.broker_id}/first-user", first_user.encode())
        client = {"bootstrap_servers": plan.bootstrap_servers}
        if plan.security:
            client |= {"authority": "authority.pem", "user": FIRST_USER, "password": password}
        write_private(f"{staging_dir}/client.toml", encode_toml({"client": client}))
        fs.sync_dir(staging_dir)
        for name in sorted(fs.list_dir(staging_dir), key=lambda name: name == "client.toml"):
            fs.rename(f"{staging_dir}/{name}", f"{directory}/{name}")
            fs.sync_dir(directory)
        fs.remove_tree(staging_dir)
    except OSError as error:
        raise StorageFailed(f"{directory}: {error.strerror or error}; the cluster was not created") from error
    except StorageFailed as error:
        raise StorageFailed(f"{error.message}; the cluster was not created") from error


def _write_broker(
    fs: FileSystem, directory: str, plan: Plan, broker: NewBroker, authority: KeyPair, now: datetime.datetime
) -> None:
    broker_id = broker.member.broker_id
    fs.make_dirs(f"{directory}/data")
    values = broker_settings(plan, broker)
    plan.inherited.copies.write(fs, directory)
    write_files(fs, directory, plan.inherited.broker_files)
    if plan.peer_tls or plan.security:
        write_files(fs, directory, tls_files(load_config(None, {}, values)[0], authority, now, plan.names))
    MemberStore(fs, f"{directory}/data/raft", plan.cluster_id, broker_id).initialise()
    write_voters(fs, f"{directory}/data", VoterSet(tuple(sorted(other.member.broker_id for other in plan.brokers))))
    write_durably(fs, f"{directory}/flyq.toml", encode_settings(values))


def broker_settings(plan: Plan, broker: NewBroker) -> dict[str, object]:
    """Return the content of a broker's `flyq.toml`, by `section.key`."""
    base: dict[str, object] = {"broker.cluster_id": plan.cluster_id, "broker.data_dir": "data"}
    base |= plan.inherited.settings.get(broker.member.broker_id, {})
    if plan.racks:
        base["broker.rack"] = plan.racks[broker.member.broker_id]
    if plan.security:
        base["broker.first_user"] = "first-user"
    elif plan.is_network_exposed:
        base["listen.insecure"] = True
    if not plan.peer_tls:
        base |= {"peer.tls": False} | ({"peer.insecure": True} if plan.is_network_exposed else {})
    founders = [other.member for other in plan.brokers]
    return member_settings(base, broker, founders, client_tls=plan.security, names=plan.names)


def write_files(fs: FileSystem, directory: str, files: Mapping[str, bytes]) -> None:
    """Replace each file atomically. Keys and credentials are readable by the owner only. Raises `OSError`."""
    for name, content in files.items():
        path = f"{directory}/{name}"
        if name.endswith((".key", "client.toml", "first-user")):
            fs.unlink(f"{path}.tmp")
            write_private(f"{path}.tmp", content)
            fs.rename(f"{path}.tmp", path)
            fs.sync_dir(directory)
        else:
            write_durably(fs, path, content)


def encode_settings(values: Mapping[str, object]) -> bytes:
    """Encode settings, given by `section.key`, as TOML."""
    sections: dict[str, dict[str, object]] = {}
    for name, value in values.items():
        section, _, key = name.rpartition(".")
        sections.setdefault(section, {})[key] = value
    return encode_toml(sections)


def encode_toml(document: Mapping[str, Mapping[str, object]]) -> bytes:
    """Encode sections as TOML. Strings, numbers, booleans and lists of strings have the same syntax as in JSON."""
    parts = []
    for section, values in document.items():
        lines = [f"{key} = {msgspec.json.encode(value).decode()}" for key, value in values.items()]
        parts.append("\n".join([f"[{section}]", *lines]) + "\n")
    return "\n".join(parts).encode()
