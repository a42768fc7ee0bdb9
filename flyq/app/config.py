"""The configuration of a broker and of the command line: structs, the table of keys, and where values come from.

Precedence: flag, then `FLYQ_SECTION__KEY`, then the file (`flyq.toml`), then the default. `load_settings` keeps the
origin of every value, so that `flyq config show` can say why it is what it is.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from flyq.app.config_cluster import ClusterSection, PeerSection, check_cluster, members
from flyq.app.config_values import (
    Key,
    address,
    bind_host,
    boolean,
    certificate_rules,
    choice,
    duration,
    host_names,
    integer,
    is_loopback,
    size,
    text,
    text_list,
    topic_default_keys,
)
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError, UsageError
from flyq.model.limits import (
    CONNECTION_BYTE_BUDGET,
    GIB,
    HELLO_TIMEOUT_MS,
    LEAST_COMPACTION_KEY_BYTES,
    MAX_CONNECTIONS,
    MAX_OPEN_SEGMENT_FILES,
    MIB,
)
from flyq.model.nearest import did_you_mean
from flyq.model.text import decode_text
from flyq.model.topic_config import TOPIC_CONFIG_KEYS, TopicConfig, field_name

DEFAULT_PORT = 7171
_DAY = 86_400_000

_PREFIX = "FLYQ_"
_MAX_FILE = MIB
_SHORT = {"FLYQ_BOOTSTRAP_SERVERS": "client.bootstrap_servers"}
"""Short names for what is set most; they count before the long ones."""


class BrokerSection(msgspec.Struct, frozen=True):
    """Who this broker is and where its data lies."""

    id: int = 1
    data_dir: str = "flyq-data"
    cluster_id: str = ""
    rack: str = ""
    shutdown_timeout_ms: int = 30_000
    first_user: str = ""


class ListenSection(msgspec.Struct, frozen=True):
    """Where clients connect."""

    host: str = "127.0.0.1"
    port: int = DEFAULT_PORT
    advertise: str = ""
    insecure: bool = False
    certificate: str = ""
    key: str = ""
    client_authority: str = ""
    principals: tuple[str, ...] = ("CN=*",)
    session_ms: int = 3_600_000
    names: tuple[str, ...] = ()


class LimitsSection(msgspec.Struct, frozen=True):
    """What clients may take of this broker."""

    max_connections: int = MAX_CONNECTIONS
    connection_byte_budget: int = CONNECTION_BYTE_BUDGET
    hello_timeout_ms: int = HELLO_TIMEOUT_MS


class StorageSection(msgspec.Struct, frozen=True):
    """How the broker works on its disk."""

    open_segment_files: int = MAX_OPEN_SEGMENT_FILES
    flush_threads: int = 4
    housekeeping_interval_ms: int = 5_000
    reserve_bytes: int = 64 * MIB
    compaction_bytes_per_second: int = 64 * MIB
    compaction_key_bytes: int = 128 * MIB
    secondary_index_bytes_per_second: int = 64 * MIB
    secondary_index_memory: int = 64 * MIB
    scrub_interval_ms: int = 7 * _DAY
    scrub_bytes_per_second: int = 16 * MIB


class ValidationSection(msgspec.Struct, frozen=True):
    """Validators that are not FlyQ's own: schemas, Python files, plug-ins."""

    folder: str = ""
    timeout_ms: int = 1_000
    memory: int = 256 * MIB


class TelemetrySection(msgspec.Struct, frozen=True):
    """The broker's own log lines (on standard error), and its metrics."""

    log_level: str = "info"
    log_format: str = "text"
    metrics_per: str = "partition"


class ClientSection(msgspec.Struct, frozen=True):
    """What the command line uses to reach a broker."""

    bootstrap_servers: str = f"localhost:{DEFAULT_PORT}"
    client_id: str = "flyq-cli"
    timeout_ms: int = 30_000
    tls: bool = False
    authority: str = ""
    certificate: str = ""
    key: str = ""
    user: str = ""
    password: str = ""
    token: str = ""


class BrokerConfig(msgspec.Struct, frozen=True):
    """All that a broker is told. `log` holds the cluster's defaults of topic configurations."""

    broker: BrokerSection = BrokerSection()
    listen: ListenSection = ListenSection()
    log: TopicConfig = TopicConfig()
    limits: LimitsSection = LimitsSection()
    storage: StorageSection = StorageSection()
    validation: ValidationSection = ValidationSection()
    telemetry: TelemetrySection = TelemetrySection()
    cluster: ClusterSection = ClusterSection()
    peer: PeerSection = PeerSection()

    def check(self) -> None:
        """Raise `ConfigError` for combinations that must not be started."""
        listen = self.listen
        if bool(listen.certificate) != bool(listen.key):
            raise ConfigError("listen.certificate and listen.key belong together: set both, or none for plain text")
        if not listen.certificate and not listen.insecure and not is_loopback(listen.host):
            raise ConfigError(
                f"listen.host is {listen.host}, which other machines can reach, and connections are plain text; set "
                "listen.certificate and listen.key, listen on 127.0.0.1, or say --insecure (listen.insecure = true) if "
                "the network itself is trusted"
            )
        check_cluster(self.broker.id, self.broker.cluster_id, self.cluster, self.peer)

    def topic_defaults(self) -> dict[str, str]:
        """The `log` section as canonical topic configuration, only what differs from the built-in defaults."""
        built_in = TopicConfig()
        return {
            key: str(value)
            for key in TOPIC_CONFIG_KEYS
            if (value := getattr(self.log, field_name(key))) != getattr(built_in, field_name(key))
        }


_PORT = integer(0, 65_535)
_TIMEOUT = duration(1, _DAY)

KEYS: dict[str, Key] = {
    "broker.id": Key(integer(0, 2**31 - 1), "number of this broker in the cluster"),
    "broker.data_dir": Key(text(), "folder that holds everything the broker keeps"),
    "broker.cluster_id": Key(text(100), "identity of the cluster; empty = made at the first start"),
    "broker.rack": Key(text(100), "failure zone of this broker"),
    "broker.shutdown_timeout_ms": Key(_TIMEOUT, "longest time that a stop waits for requests under way"),
    "broker.first_user": Key(
        text(), "file of a new cluster's first user, who may do everything; empty = nobody is asked who he is"
    ),
    "listen.host": Key(bind_host, "address to listen on"),
    "listen.port": Key(_PORT, "port for clients; 0 = any free one"),
    "listen.advertise": Key(address, "host:port told to clients; empty = the address that they connected to"),
    "listen.names": Key(host_names, "host names that clients may use, in addition to those in the certificate"),
    "listen.insecure": Key(boolean, "allow plain text on an address that other machines can reach"),
    "listen.certificate": Key(text(), "file of the certificate that clients are shown (PEM); empty = plain text"),
    "listen.key": Key(text(), "file of its private key (PEM)"),
    "listen.client_authority": Key(
        text(), "file of the authority of clients' certificates (PEM); empty = not asked for"
    ),
    "listen.principals": Key(
        certificate_rules, "which user a client's certificate stands for; the first rule that fits"
    ),
    "listen.session_ms": Key(duration(1_000, _DAY), "time after which a connection shows its password again"),
    "cluster.brokers": Key(
        members, "all brokers, this one too, the same list on each: id@host:peer_port:raft_port; empty = it is alone"
    ),
    "peer.host": Key(bind_host, "address on which the other brokers reach this one"),
    "peer.port": Key(_PORT, "port for replication and calls of other brokers"),
    "peer.raft_port": Key(_PORT, "port for the metadata's consensus"),
    "peer.authority": Key(text(), "file of the cluster's authority (PEM)"),
    "peer.certificate": Key(text(), "file of this broker's certificate (PEM)"),
    "peer.key": Key(text(), "file of this broker's private key (PEM)"),
    "peer.tls": Key(boolean, "brokers show each other certificates; false = plain text"),
    "peer.insecure": Key(boolean, "allow plain text between brokers on an address that other machines can reach"),
    "peer.catch_up_bytes_per_second": Key(
        size(0, 64 * GIB), "most that is sent in a second to replicas that are not in sync, all together; 0 = no limit"
    ),
    **topic_default_keys(),
    "limits.max_connections": Key(integer(1, 1_000_000), "connections at once"),
    "limits.connection_byte_budget": Key(size(MIB, 64 * GIB), "bytes of all unfinished requests together"),
    "limits.hello_timeout_ms": Key(_TIMEOUT, "time in which a connection must send its first request"),
    "storage.open_segment_files": Key(integer(16, 1_000_000), "closed segments whose file stays open"),
    "storage.flush_threads": Key(integer(1, 64), "threads that force written data to disk"),
    "storage.reserve_bytes": Key(
        size(0, 64 * GIB), "kept free for metadata and deletion when the disk is full (at most a fiftieth of it)"
    ),
    "storage.housekeeping_interval_ms": Key(_TIMEOUT, "pause between two rounds of retention"),
    "storage.compaction_bytes_per_second": Key(
        size(0, 64 * GIB), "most that compaction reads and writes in a second; 0 = no limit"
    ),
    "storage.compaction_key_bytes": Key(
        size(LEAST_COMPACTION_KEY_BYTES, 64 * GIB), "memory for the keys of a compaction, about 21 bytes each"
    ),
    "storage.secondary_index_bytes_per_second": Key(
        size(0, 64 * GIB), "most that building secondary indexes reads and writes in a second; 0 = no limit"
    ),
    "storage.secondary_index_memory": Key(
        size(0, 64 * GIB), "what secondary indexes keep in memory before they write it down"
    ),
    "storage.scrub_interval_ms": Key(
        duration(0, 365 * _DAY), "time in which every sealed segment is read once, to find damage; 0 = never"
    ),
    "storage.scrub_bytes_per_second": Key(size(0, 64 * GIB), "most that this reads in a second; 0 = no limit"),
    "validation.folder": Key(
        text(), "folder of NAME.json and NAME.py for json-schema:NAME and python:NAME; the same files on all brokers"
    ),
    "validation.timeout_ms": Key(_TIMEOUT, "longest time that such validators may take for a partition's batches"),
    "validation.memory": Key(size(64 * MIB, 64 * GIB), "most memory that they may take then"),
    "telemetry.log_level": Key(choice("debug", "info", "warning", "error"), "least level of log lines"),
    "telemetry.log_format": Key(choice("text", "json"), "form of log lines"),
    "telemetry.metrics_per": Key(
        choice("partition", "topic"), "what has a series of its own in /metrics; `topic` where partitions are too many"
    ),
    "client.bootstrap_servers": Key(text_list, "brokers that the command line asks first: host:port, ..."),
    "client.client_id": Key(text(255), "name of the command line in the broker's log and metrics"),
    "client.timeout_ms": Key(_TIMEOUT, "longest time for one command's request"),
    "client.tls": Key(boolean, "speak TLS with brokers; an authority or a certificate means the same"),
    "client.authority": Key(
        text(), "file of the authority that signs brokers' certificates (PEM); empty = the system's"
    ),
    "client.certificate": Key(text(), "file of the certificate that brokers are shown (PEM)"),
    "client.key": Key(text(), "file of its private key (PEM)"),
    "client.user": Key(text(255), "who you are"),
    "client.password": Key(text(1000), "the user's password; in a file that others cannot read, or the environment"),
    "client.token": Key(text(200), "an API token, in place of user and password"),
}
"""Every key of `flyq.toml`, by `section.key`."""

_SECTIONS: dict[str, type[msgspec.Struct]] = {
    "broker": BrokerSection,
    "listen": ListenSection,
    "cluster": ClusterSection,
    "peer": PeerSection,
    "log": TopicConfig,
    "limits": LimitsSection,
    "storage": StorageSection,
    "validation": ValidationSection,
    "telemetry": TelemetrySection,
    "client": ClientSection,
}


_PATHS = frozenset(
    ("broker.data_dir", "broker.first_user", "peer.authority", "peer.certificate", "peer.key",
     "listen.certificate", "listen.key", "listen.client_authority", "validation.folder",
     "client.authority", "client.certificate", "client.key"),
)  # fmt: skip
"""What a file names is relative to the file, so that a folder with both can be moved."""


SECRETS = frozenset(("client.password", "client.token"))
"""Never shown."""


class Settings(NamedTuple):
    """Every key's effective value and its origin: `default`, `file PATH`, `environment NAME` or `flag NAME`."""

    values: dict[str, Any]
    origins: dict[str, str]

    def section(self, name: str) -> Any:
        """The struct of one section."""
        prefix = name + "."
        fields = {key.removeprefix(prefix): value for key, value in self.values.items() if key.startswith(prefix)}
        return _SECTIONS[name](**fields)


def load_settings(file: str | None, env: Mapping[str, str], flags: Mapping[str, object]) -> Settings:
    """Merge the sources. `file` must exist when it is named; `flags` maps `section.key` to a value (None = not
    given). Raises `ConfigError` naming the origin, the key, and the nearest key when it is unknown."""
    values: dict[str, Any] = {}
    for name, section in _SECTIONS.items():
        default = section()
        for field in section.__struct_fields__:
            values[f"{name}.{field}"] = getattr(default, field)
    origins = dict.fromkeys(values, "default")
    given = []
    if file is not None:
        given += [(f"file {file}", key, value) for key, value in read_toml(file)]
    given += [(f"environment {name}", key, value) for name, key, value in read_environment(env)]
    given += [(f"flag --{_flag(key)}", key, value) for key, value in flags.items() if value is not None]
    for origin, key, value in given:
        values[key] = parse_value(origin, key, value)
        if key in _PATHS and values[key] and origin.startswith("file "):
            values[key] = os.path.join(os.path.dirname(str(file)), values[key])
        origins[key] = origin
    return Settings(values, origins)


def parse_value(origin: str, key: str, value: object) -> Any:
    """The value of `section.key` in the program's form. Raises `ConfigError`."""
    known = KEYS.get(key)
    if known is None:
        raise ConfigError(f"{origin}: there is no setting {key!r}{_nearest(key)}")
    try:
        return known.parse(value)
    except ConfigError as error:
        raise ConfigError(f"{origin}: {key}: {error.message}") from None


def load_config(
    file: str | None, env: Mapping[str, str], flags: Mapping[str, object]
) -> tuple[BrokerConfig, dict[str, str]]:
    """The broker's configuration, checked, and the origin of every key. Raises `ConfigError`."""
    settings = load_settings(file, env, flags)
    config = BrokerConfig(**{name: settings.section(name) for name in _SECTIONS if name != "client"})
    config.check()
    return config, settings.origins


def _flag(key: str) -> str:
    return key.partition(".")[2].replace("_", "-").removesuffix("-ms")


def _nearest(key: str) -> str:
    """Suggest one key; with more than sixty of them a list would help nobody."""
    section, _, name = key.partition(".")
    if section not in _SECTIONS:
        return f"; sections are {', '.join(_SECTIONS)}"
    inside = [known.partition(".")[2] for known in KEYS if known.startswith(section + ".")]
    return did_you_mean(name, inside)


def read_toml(path: str) -> list[tuple[str, object]]:
    """The settings of a file. Raises `ConfigError` when it cannot be read, is no TOML, or has no sections."""
    try:
        data = OsFileSystem().read_bytes(path, limit=_MAX_FILE)
    except OSError as error:
        raise ConfigError(f"configuration file {path} cannot be read: {error.strerror or error}") from None
    return parse_toml(data, path)


def parse_toml(data: bytes, path: str) -> list[tuple[str, object]]:
    """The settings in the bytes of the file `path`. Raises `ConfigError`."""
    try:
        document = tomllib.loads(decode_text(data, f"configuration file {path}"))
        repr(document)  # a hexadecimal integer of any size parses, but cannot be converted to text
    except UsageError as error:
        raise ConfigError(error.message) from None
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ConfigError(f"configuration file {path} is not valid TOML: {error}") from None
    except ValueError:
        raise ConfigError(f"configuration file {path} is not valid TOML: an integer has too many digits") from None
    return list(_flatten(path, document))


def _flatten(path: str, document: dict[str, object]) -> Iterator[tuple[str, object]]:
    for section, content in document.items():
        if not isinstance(content, dict):
            raise ConfigError(
                f"configuration file {path}: {section!r} stands outside a section; write for example [listen] above it"
            )
        for key, value in content.items():
            if section == "log" and isinstance(value, dict) and value:
                dotted = f"{key}.{next(iter(value))}"
                raise ConfigError(
                    f"configuration file {path}: {dotted!r} in [{section}]: write keys with underscores, not dots"
                )
            yield f"{section}.{key}", value


def read_environment(env: Mapping[str, str]) -> list[tuple[str, str, str]]:
    """(variable, section.key, text) of every `FLYQ_SECTION__KEY` and short name; a later one counts before an
    earlier one."""
    found = []
    for name in sorted(env):
        section, separator, key = name.removeprefix(_PREFIX).partition("__")
        if name.startswith(_PREFIX) and separator and section:
            found.append((name, f"{section.lower()}.{key.lower()}", env[name]))
    return found + [(name, key, env[name]) for name, key in _SHORT.items() if name in env]
