"""Write the directory of a broker that joins an existing cluster, modelled on another broker's configuration.

DIR is the directory given with `--dir`. It has one subdirectory, DIR/ID, for each broker id.
"""

from __future__ import annotations

import datetime
import itertools
import os
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from flyq.app.config import BrokerConfig, is_path, load_config, read_toml
from flyq.app.config_cluster import Member
from flyq.app.config_values import host_names, is_loopback
from flyq.app.offline.new_cluster import NewBroker, encode_toml
from flyq.app.peers import read_tls_files
from flyq.host.filesystem import FileSystem, write_durably
from flyq.host.os_filesystem import write_private
from flyq.model.errors import ConfigError, UnknownBroker, UsageError
from flyq.model.feature_levels import VOTERS_LEVEL
from flyq.security.tls.certificates import KeyPair, is_trusted, issue_node
from flyq.security.tls.identity import Identity
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.datadir.voters import VoterSet, write_voters

if TYPE_CHECKING:
    from flyq.model.messages.cluster import DescribeClusterResponse

_NOT_INHERITED = (
    "broker.rack",
    "broker.first_user",
    "listen.advertise",
    "listen.names",
    "kafka.advertise",
    "listeners.",
    "cluster.observer",
    "cluster.seeds",
    "client.",
)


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

    def encode(self) -> bytes:
        sections: dict[str, dict[str, object]] = {}
        for name, value in self.values.items():
            section, _, key = name.rpartition(".")
            sections.setdefault(section, {})[key] = value
        return encode_toml(sections)


class BrokerFiles(NamedTuple):
    """A new broker's configuration, and the other files of its directory by name."""

    file: ConfigFile
    extra_files: dict[str, bytes]


def find_configs(fs: FileSystem, directory: str) -> list[str]:
    """Return the paths of all DIR/ID/flyq.toml files, sorted by broker id."""
    with translate_os_errors(f"reading {directory}", directory):
        names = sorted(filter(str.isdecimal, fs.list_dir(directory)), key=int) if fs.is_dir(directory) else []
    return [path for name in names if fs.exists(path := f"{directory}/{name}/flyq.toml")]


def read_authority(fs: FileSystem, directory: str) -> KeyPair:
    """Read the certificate and key of the certificate authority (CA). Raises `ConfigError` if one is missing."""
    try:
        return KeyPair(*read_tls_files(fs, [f"{directory}/authority.pem", f"{directory}/authority.key"]))
    except ConfigError as error:
        raise ConfigError(f"{error.message}; --dir must contain the cluster's CA certificate and key") from None


def plan_join(
    fs: FileSystem,
    directory: str,
    cluster: DescribeClusterResponse,
    broker: NewBroker,
    now: datetime.datetime,
    *,
    like: str = "",
    rack: str = "",
    names: Sequence[str] = (),
    replace: bool = False,
) -> BrokerFiles:
    """Plan the files in DIR/ID for a new observer (a non-voter), or for a stopped broker's replacement.

    `like` is the path of an existing broker's configuration, to use as a template. Nothing is written.
    """
    broker_id, directory = broker.member.broker_id, os.path.abspath(directory)
    like = like or next(iter(find_configs(fs, directory)), "")
    if not like:
        raise UsageError(f"{directory} contains no ID/flyq.toml; pass an existing broker's configuration with --like")
    template = ConfigFile.read(like)
    founders, seeds = _founders_and_seeds(template, cluster)
    old = next((info for info in cluster.brokers if info.broker_id == broker_id), None)
    if replace and old is None and broker_id not in founders:
        raise UnknownBroker(f"there is no broker {broker_id}; use `flyq admin brokers add`")
    if replace and old is not None and not old.fenced:
        raise UsageError(f"broker {broker_id} is running; stop it before replacing it")
    check_path_unused(fs, f"{directory}/{broker_id}")
    if broker_id in founders:
        founders[broker_id] = broker.member
    rack = rack or (old.rack if old else "")
    used_ports = {
        (endpoint.host, endpoint.port): info.broker_id
        for info in cluster.brokers
        if info is not old
        for endpoint in info.endpoints.values()
    }
    file = derive_config(
        template, directory, broker, founders.values(), used_ports, seeds=seeds, rack=rack, names=names
    )
    claim_ports(used_ports, file)
    return with_certificates(fs, file, template, lambda: read_authority(fs, directory), now)


def _founders_and_seeds(
    template: ConfigFile, cluster: DescribeClusterResponse
) -> tuple[dict[int, Member], list[Member]]:
    """Return the template's founders and the cluster's other voters, with the addresses that they registered."""
    config = template.config()
    founders, seeds = config.cluster.members(), []
    if config.broker.cluster_id != cluster.cluster_id:
        raise UsageError(f"{template.path} does not belong to cluster {cluster.cluster_id}")
    for info in cluster.brokers:
        if cluster.feature_level < VOTERS_LEVEL and info.voter != (info.broker_id in founders):
            raise UsageError(f"{template.path} has an outdated voter list; pass a current configuration with --like")
        if (peer := info.endpoints.get("peer")) and (raft := info.endpoints.get("raft")):
            member = Member(info.broker_id, peer.host, peer.port, raft.port)
            if info.broker_id in founders:
                founders[info.broker_id] = member
            elif info.voter:
                seeds.append(member)
    return founders, seeds


def check_path_unused(fs: FileSystem, path: str) -> None:
    """Raise `UsageError` if the path exists."""
    if fs.exists(path):
        raise UsageError(f"{path} already exists and may hold records or keys; move it away first")


def claim_ports(used_ports: dict[tuple[str, int], int], file: ConfigFile) -> None:
    """Add a broker's addresses to `used_ports`, which maps them to broker ids. Raises `UsageError` for a duplicate."""
    config = file.config()
    member = config.cluster.entry(config.broker.id)
    for port in filter(
        None, (config.listen.port, member.port, member.raft_port, config.kafka.enabled and config.kafka.port)
    ):
        if (member.host, port) in used_ports:
            raise UsageError(
                f"{member.host}:{port} is already used by broker {used_ports[member.host, port]}; brokers on the same "
                "host need different ports"
            )
        used_ports[member.host, port] = member.broker_id


def derive_config(
    template: ConfigFile,
    directory: str,
    broker: NewBroker,
    founders: Iterable[Member],
    used_ports: Container[tuple[str, int]],
    *,
    seeds: Iterable[Member] = (),
    rack: str = "",
    names: Sequence[str] = (),
) -> ConfigFile:
    """Return the template's settings with the identity and addresses of `broker`.

    If `broker` needs a Kafka port and has none, it gets the first unused port at or above the template's Kafka port.
    """
    config, member, founders = template.config(), broker.member, sorted(founders)
    if not is_loopback(member.host) and any(is_loopback(founder.host) for founder in founders):
        raise UsageError(f"a broker at {member.host} could not reach the voters, which have loopback addresses")
    if not (rack.isascii() and rack.isprintable()):
        raise UsageError("a rack name must contain only printable ASCII characters")
    values = {key: value for key, value in template.values.items() if not key.startswith(_NOT_INHERITED)}
    values |= {
        "broker.id": member.broker_id,
        "broker.data_dir": "data",
        "listen.host": member.host,
        "listen.port": broker.client_port,
        "cluster.brokers": list(map(str, founders)),
        "peer.host": member.host,
        "peer.port": member.port,
        "peer.raft_port": member.raft_port,
    }
    optional = {
        "broker.rack": rack,
        "cluster.observer": member not in founders and str(member),
        "cluster.seeds": [str(seed) for seed in seeds if seed.broker_id != member.broker_id],
        "listen.names": list(host_names(list(names))),
        "listen.client_authority": config.listen.client_authority and "client-authority.pem",
        "validation.folder": config.validation.folder and template.resolve(config.validation.folder),
    }
    optional |= {
        key: template.resolve(str(path))
        for key, path in values.items()
        if path and key.startswith("oauth.") and is_path(key)
    }
    values |= {key: value for key, value in optional.items() if value}
    if broker.kafka_port or config.kafka.enabled:
        own_ports = (broker.client_port, member.port, member.raft_port)
        free = (
            port
            for port in itertools.count(config.kafka.port)
            if (member.host, port) not in used_ports and port not in own_ports
        )
        values |= {"kafka.enabled": True, "kafka.port": broker.kafka_port or next(free)}
    if config.listen.certificate:
        values |= {"listen.certificate": "node.pem", "listen.key": "node.key"}
    if config.peer.tls:
        values |= {"peer.authority": "authority.pem", "peer.certificate": "node.pem", "peer.key": "node.key"}
    return ConfigFile(f"{directory}/{member.broker_id}/flyq.toml", values)


def with_certificates(
    fs: FileSystem, file: ConfigFile, template: ConfigFile, authority: Callable[[], KeyPair], now: datetime.datetime
) -> BrokerFiles:
    """Return `file` with the TLS files that it needs, if any: CA certificates and a newly issued key pair."""
    config, original, extra_files = file.config(), template.config(), {}
    if config.peer.tls or config.listen.certificate:
        issuer = authority()
        trusted = template.resolve(original.peer.authority)
        if config.peer.tls and fs.exists(trusted) and not is_trusted(issuer, *read_tls_files(fs, [trusted])):
            raise UsageError(f"the CA in --dir is not the cluster's CA, {trusted}")
        hosts = dict.fromkeys((config.listen.host, "localhost", "127.0.0.1", "::1", *config.listen.names))
        pair = issue_node(issuer, Identity(config.broker.cluster_id, config.broker.id), now, hosts)
        extra_files = {"authority.pem": issuer.certificate, "node.pem": pair.certificate, "node.key": pair.key}
    if original.listen.client_authority:
        (extra_files["client-authority.pem"],) = read_tls_files(
            fs, [template.resolve(original.listen.client_authority)]
        )
    return BrokerFiles(file, extra_files)


def write_files(fs: FileSystem, directory: str, files: Mapping[str, bytes]) -> None:
    """Replace each file atomically. Keys and client settings are readable by the owner only. Raises `OSError`."""
    for name, content in files.items():
        path = f"{directory}/{name}"
        if name.endswith((".key", "client.toml")):
            fs.unlink(f"{path}.tmp")
            write_private(f"{path}.tmp", content)
            fs.rename(f"{path}.tmp", path)
            fs.sync_dir(directory)
        else:
            write_durably(fs, path, content)


def write_broker(fs: FileSystem, broker: BrokerFiles, wanted: tuple[int, ...] = ()) -> None:
    """Create a broker's directory atomically. `wanted` are the voters that `cluster grow` was asked for."""
    parent, name = os.path.split(os.path.dirname(broker.file.path))
    staging_dir = f"{parent}/.new-broker-{name}"
    with translate_os_errors(f"writing {parent}/{name}", parent):
        fs.remove_tree(staging_dir)
        fs.make_dirs(f"{staging_dir}/data")
        founders = tuple(sorted(broker.file.config().cluster.members()))
        write_voters(fs, f"{staging_dir}/data", VoterSet(founders, wanted=wanted))
        write_files(fs, staging_dir, {**broker.extra_files, "flyq.toml": broker.file.encode()})
        fs.rename(staging_dir, f"{parent}/{name}")
        fs.sync_dir(parent)
