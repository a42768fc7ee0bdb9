"""Set up inter-broker addresses and certificates from the configuration."""

from __future__ import annotations

import datetime
import logging
import ssl
import threading
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec

from flyq.app.config import BrokerConfig
from flyq.app.config_cluster import parse_member
from flyq.broker.cluster.clustered import ClusterParts
from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.metadata.commands.commands import BrokerEndpoint
from flyq.model.errors import ConfigError
from flyq.model.limits import MIB
from flyq.model.messages.broker import CertificateInfo
from flyq.net.peer.tls import Address, TlsTransport
from flyq.replica.peers.network import PeerNetwork
from flyq.security.tls.identity import Identity
from flyq.security.tls.peer_tls import PeerTls, PeerTlsFiles, load_peer_tls, verify_handshake
from flyq.storage.datadir.directory import have_voters_changed

_log = logging.getLogger("flyq.broker")

WARN_DAYS = 30
"""Log a warning when a loaded certificate expires within this many days."""


class PeerSetup(NamedTuple):
    """Inter-broker addresses and TLS. `tls` is None for plaintext.

    `peers` and `raft_peers` hold the addresses of the founders' and seeds' peer ports and Raft ports, by broker id.
    """

    identity: Identity
    listen: Address
    raft_listen: Address
    peers: dict[int, Address]
    raft_peers: dict[int, Address]
    tls: PeerTls | None
    voters: tuple[int, ...]


def peer_setup(config: BrokerConfig, fs: FileSystem, clock: Clock) -> PeerSetup | None:
    """Build the peer setup, or return None for a standalone broker. Blocks to read the certificates.

    Raises `ConfigError` if the certificates are unusable, have expired or belong to another broker.
    """
    voters_by_id = config.cluster.members()
    if not voters_by_id:
        return None
    peer = config.peer
    identity = Identity(config.broker.cluster_id, config.broker.id)
    known = [*map(parse_member, config.cluster.seeds), *voters_by_id.values()]
    others = [member for member in known if member.broker_id != identity.node_id]
    return PeerSetup(
        identity=identity,
        listen=Address(peer.host, peer.port),
        raft_listen=Address(peer.host, peer.raft_port),
        peers={member.broker_id: Address(member.host, member.port) for member in others},
        raft_peers={member.broker_id: Address(member.host, member.raft_port) for member in others},
        tls=_tls(config, identity, fs, clock) if peer.tls else None,
        voters=tuple(sorted(voters_by_id)),
    )


class PeerCertificateCheck:
    """Checks the peer TLS files on disk, and reloads them if they have changed and are valid. The methods block."""

    def __init__(self, config: BrokerConfig, fs: FileSystem, clock: Clock) -> None:
        peer = config.peer
        self.paths = (peer.authority, peer.certificate, peer.key) if peer.tls and config.cluster.members() else ()
        self._config = config
        self._fs = fs
        self._clock = clock
        self._verified_content: tuple[bytes, ...] = ()
        self._lock = threading.Lock()
        self._in_use: PeerTls | None = None
        self._certificates: tuple[CertificateInfo, ...] = ()

    def attach(self, tls: PeerTls) -> None:
        """Register the TLS contexts in use, which were just loaded from the files. `check` updates them in place."""
        self._in_use, self._certificates = tls, _certificates(self._config, self._fs)

    def describe(self) -> list[CertificateInfo]:
        """Reload changed files, then return the certificates in use and any problem with the files."""
        problem = self.problem()
        return [
            msgspec.structs.replace(info, problem=problem) if info.use == "peer" else info
            for info in self._certificates
        ]

    def check(self) -> None:
        """Reload changed files.

        Raises `ConfigError` if the broker could not start with these files, or if peers would reject the certificate.
        """
        with self._lock:
            content = read_tls_files(self._fs, self.paths)
            if content == self._verified_content:
                return
            tls = self._load()
            if self._in_use is not None:
                self._certificates = _certificates(self._config, self._fs)
                self._in_use.server, self._in_use.client = tls.server, tls.client
                if self._verified_content:
                    _log.info("loaded the new peer certificate from %s", self._config.peer.certificate)
            self._verified_content = content

    def _load(self) -> PeerTls:
        config = self._config
        tls = _tls(config, Identity(config.broker.cluster_id, config.broker.id), self._fs, self._clock)
        try:
            if list(config.cluster.members()) != [config.broker.id] or self._has_grown():
                verify_handshake(tls)
        except ssl.SSLError as error:
            raise ConfigError(
                f"{config.peer.certificate}: other brokers would reject this certificate "
                f"({getattr(error, 'verify_message', error)}); it must be signed by {config.peer.authority} "
                "and allow both serverAuth and clientAuth"
            ) from None
        return tls

    def _has_grown(self) -> bool:
        return have_voters_changed(self._fs, self._config.broker.data_dir)

    def validate_if_also_peer_certificate(self, certificate: bytes) -> None:
        """Raise `ConfigError` if `certificate` is also the peer certificate and the peer TLS files fail `check`."""
        if self.paths and read_tls_files(self._fs, [self._config.peer.certificate]) == (certificate,):
            self.check()

    def problem(self) -> str:
        """Return the message that `check` raises, or an empty string."""
        try:
            self.check()
        except ConfigError as error:
            return error.message
        return ""


def read_tls_files(fs: FileSystem, paths: Iterable[str]) -> tuple[bytes, ...]:
    """Return the content of each file, skipping empty paths. Raises `ConfigError` if one cannot be read."""
    found = []
    for path in filter(None, paths):
        try:
            found.append(fs.read_bytes(path, limit=MIB))
        except OSError as error:
            raise ConfigError(f"{path} cannot be read: {error.strerror or error}") from None
    return tuple(found)


def create_cluster_parts(
    config: BrokerConfig, setup: PeerSetup, on_bound: Callable[[list[str]], None], on_removed: Callable[[], None]
) -> ClusterParts:
    """Create the transports for the peer port and the Raft port. The callbacks are those of the Raft port.

    `announce=True` makes this broker also connect to the peers that would normally connect to it, because they may not
    know its current address.
    """
    broker_id, insecure = setup.identity.node_id, config.peer.insecure
    own_member = config.cluster.entry(broker_id)
    # After `flyq admin cluster grow`, Raft rejects peers that have a different voter set (RF21).
    voters = setup.voters if config.cluster.grown else ()
    raft = TlsTransport(
        setup.identity,
        setup.raft_listen,
        setup.raft_peers,
        setup.tls,
        insecure=insecure,
        announce=True,
        voters=voters,
        accept_unknown=True,
        on_bound=on_bound,
        on_removed=on_removed,
    )
    return ClusterParts(
        voters=setup.voters,
        raft=raft,
        network=PeerNetwork(
            broker_id,
            setup.identity.cluster_id,
            setup.listen,
            setup.peers,
            setup.tls,
            insecure=insecure,
            announce=True,
            recovery=raft.recovery,
        ),
        control=PeerNetwork(broker_id, setup.identity.cluster_id, setup.raft_listen, {}, None, transport=raft.control),
        endpoints={
            "peer": BrokerEndpoint(own_member.host, own_member.port),
            "raft": BrokerEndpoint(own_member.host, own_member.raft_port),
        },
    )


def _certificates(config: BrokerConfig, fs: FileSystem) -> tuple[CertificateInfo, ...]:
    """Describe the peer and CA certificates, for status reports."""
    own, trusted = read_tls_files(fs, [config.peer.certificate, config.peer.authority])
    return describe_certificate("peer", own, trusted), describe_certificate("authority", trusted)


def describe_certificate(use: str, certificate: bytes, trusted: bytes = b"") -> CertificateInfo:
    """Describe a port's PEM certificate and the CAs that the port trusts. Raises `ConfigError`."""
    from flyq.security.tls.certificates import host_names, issuer_of, subjects, validity

    subject, end = validity(certificate)
    return CertificateInfo(
        use,
        subject,
        round(end.timestamp() * 1000),
        issuer=issuer_of(certificate),
        names=sorted(host_names(certificate)),
        trusted=subjects(trusted),
    )


def _tls(config: BrokerConfig, identity: Identity, fs: FileSystem, clock: Clock) -> PeerTls:
    from flyq.security.tls.certificates import check_certificate

    peer = config.peer
    tls = load_peer_tls(PeerTlsFiles(peer.authority, peer.certificate, peer.key))
    now = datetime.datetime.fromtimestamp(clock.wall_ms() / 1000, datetime.UTC)
    try:
        remaining = check_certificate(read_tls_files(fs, [peer.certificate])[0], identity, now)
    except ConfigError as error:
        raise ConfigError(f"{peer.certificate}: {error.message}") from None
    if remaining < datetime.timedelta(days=WARN_DAYS):
        _log.warning("%s expires in %d days; renew it", peer.certificate, remaining.days)
    return tls
