"""TLS contexts and peer identities for mutual TLS between brokers (RF15)."""

from __future__ import annotations

import contextlib
import ssl
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

from flyq.host.filesystem import Buffer
from flyq.model.errors import ConfigError
from flyq.security.tls.identity import Identity, parse_identity


class PeerTlsFiles(NamedTuple):
    """Paths of PEM files: the cluster CA's certificate, and this broker's certificate and key."""

    authority: str
    certificate: str
    key: str


@dataclass(slots=True)
class PeerTls:
    """TLS 1.3 contexts for incoming and outgoing connections. Both ends need a certificate from the cluster CA.

    The contexts are replaced when a certificate is renewed, so read them for each connection.
    """

    server: ssl.SSLContext
    client: ssl.SSLContext


def load_peer_tls(files: PeerTlsFiles) -> PeerTls:
    """Load the contexts. Blocks on file I/O. Raises `ConfigError`, naming the unusable file."""
    server = _context(ssl.PROTOCOL_TLS_SERVER, files)
    server.num_tickets = 0  # no session resumption: every connection presents its certificate
    return PeerTls(server, _context(ssl.PROTOCOL_TLS_CLIENT, files))


def verify_handshake(tls: PeerTls) -> None:
    """Connect the two contexts in memory, which verifies this broker's certificate as both server and client.

    Raises:
        ssl.SSLError: A broker that trusts the same authority would reject the certificate.
    """
    server, client = TlsPipe(tls.server, server=True), TlsPipe(tls.client, server=False)
    client.start()
    while not server.established:
        server.feed(client.to_network())
        client.feed(server.to_network())


def peer_identity(connection: Any) -> Identity | None:
    """Return the broker identity in the peer's certificate, after the handshake of an `ssl.SSLObject`.

    Returns None unless the certificate has exactly one URI name, and that name is a broker identity.
    """
    names = (connection.getpeercert() or {}).get("subjectAltName", ())
    found = [parse_identity(value) for kind, value in names if kind == "URI"]
    return found[0] if len(found) == 1 else None


class TlsPipe:
    """The TLS state of one connection, without I/O. The caller passes bytes to and from the network.

    This replaces the event loop's own TLS for two reasons. Unauthenticated connections must be counted and closed
    before their handshake completes. And bytes that arrive just as TLS starts must not be lost, on any event loop.
    """

    def __init__(self, context: ssl.SSLContext, *, server: bool) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl_object = context.wrap_bio(self._incoming, self._outgoing, server_side=server)
        self.established = False
        self.ended = False
        """Whether the peer has closed the TLS session."""

    @property
    def identity(self) -> Identity | None:
        """The broker identity in the peer's certificate, once the handshake is complete."""
        return peer_identity(self._ssl_object)

    def start(self) -> None:
        """Begin the handshake. `to_network` then returns the first bytes to send."""
        self._do_handshake()

    def feed(self, data: Buffer) -> None:
        """Add bytes from the network and advance the handshake. Use `read_into` for application data.

        Raises `ssl.SSLError` for invalid TLS or an untrusted certificate. `to_network` then returns the alert to send.
        """
        self._incoming.write(data)
        if not self.established:
            self._do_handshake()

    def read_into(self, buffer: memoryview) -> int:
        """Decrypt received data into `buffer`. Return the number of bytes, or 0 if none are available.

        Call only after the handshake. Raises `ssl.SSLError`.
        """
        filled = 0
        try:
            while filled < len(buffer):
                size = cast(int, self._ssl_object.read(len(buffer) - filled, buffer[filled:]))  # returns a count
                # A read of 0 bytes means that the peer sent close_notify. If this end has closed too, the read raises
                # `SSLZeroReturnError` instead.
                if not size:
                    self.ended = True
                    break
                filled += size
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.ended = True
        return filled

    def send(self, data: Buffer) -> None:
        """Encrypt data for `to_network`. Call only after the handshake."""
        self._ssl_object.write(data)

    def close(self) -> None:
        """Queue a close_notify alert for `to_network`."""
        with contextlib.suppress(ssl.SSLError):
            self._ssl_object.unwrap()

    def to_network(self) -> bytes:
        """Take the bytes that must be sent to the peer."""
        return self._outgoing.read()

    def _do_handshake(self) -> bool:
        try:
            self._ssl_object.do_handshake()
        except ssl.SSLWantReadError:
            return False
        self.established = True
        return True


def trust_authority(context: ssl.SSLContext, path: str | None) -> None:
    """Trust every certificate in a PEM file, or the system's CAs if `path` is None. Raises `ConfigError`."""
    # Without this flag, OpenSSL accepts only chains that end in a self-signed root, not in an intermediate CA.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if path is None:
        context.load_default_certs()
        return
    try:
        context.load_verify_locations(cafile=path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: the CA certificate cannot be read: {error}") from error


def _context(protocol: int, files: PeerTlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the caller checks the node id in the certificate instead
    context.verify_mode = ssl.CERT_REQUIRED
    trust_authority(context, files.authority)
    try:
        context.load_cert_chain(files.certificate, files.key, password=lambda: "")  # never prompt
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(
            f"{files.certificate} and {files.key}: this broker's certificate and key cannot be used: {error}"
        ) from error
    return context
