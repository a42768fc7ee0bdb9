"""TLS contexts and channel binding for the client port: TLS 1.3, or 1.2 with forward secrecy."""

from __future__ import annotations

import hashlib
import os
import ssl
import time
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from flyq.host.os_filesystem import OsFileSystem
from flyq.host.reloading import Loaded, Reloading, digest_files
from flyq.model.errors import ConfigError
from flyq.model.limits import MIB
from flyq.security.authn.scram import ChannelBinding
from flyq.security.tls.peer_tls import TlsPipe, trust_authority

_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""The TLS 1.2 cipher suites. All TLS 1.3 suites are acceptable."""

_CHANNEL_BINDING = "tls-server-end-point"

_HASH_BY_SIGNATURE_OID = {
    bytes.fromhex("2a864886f70d01010c"): "sha384",  # RSA
    bytes.fromhex("2a864886f70d01010d"): "sha512",
    bytes.fromhex("2a8648ce3d040303"): "sha384",  # ECDSA
    bytes.fromhex("2a8648ce3d040304"): "sha512",
}

_ADJUSTABLE = (
    "check_hostname", "verify_mode", "verify_flags", "minimum_version", "maximum_version", "options",
    "hostname_checks_common_name", "keylog_filename", "post_handshake_auth",
)  # fmt: skip
"""What an application may have changed in a context from `connection_settings`. A reloaded context keeps it."""
_RECORDED = (
    "load_cert_chain", "load_verify_locations", "set_default_verify_paths", "set_alpn_protocols", "set_ciphers",
    "set_ecdh_curve",
)  # fmt: skip
"""The methods whose effects cannot be read from a context, so that their calls are recorded."""

_Calls = list[tuple[str, tuple[Any, ...], dict[str, Any]]]


class _ClientFiles(NamedTuple):
    """The arguments of `client_tls` as absolute paths, the digest of their content, and the application's calls."""

    authority: str
    certificate: str
    key: str
    digest: bytes
    calls: _Calls
    added_authorities: set[bytes]


class ClientCertificate(NamedTuple):
    path: str
    expires_ms: int


# Not an attribute of a subclass, because gevent can replace `ssl.SSLContext` after this module is imported.
_CLIENT_FILES: WeakKeyDictionary[ssl.SSLContext, _ClientFiles] = WeakKeyDictionary()


class PortFiles(NamedTuple):
    """Paths of the client port's PEM files.

    `certificate` includes any intermediate certificates. `client_authority` is the CA of client certificates; if that
    path is "", clients are not asked for certificates.
    """

    certificate: str
    key: str
    client_authority: str = ""


class PortTls(NamedTuple):
    """The TLS settings for new connections to the client port."""

    context: ssl.SSLContext
    binding: ChannelBinding
    """Ties a SCRAM login to this certificate; see `endpoint_binding`."""
    handshake_cpu_seconds: float
    """The CPU time of one handshake, in seconds."""
    names: frozenset[str] = frozenset()
    """Host names and addresses in the certificate."""


def load_port_tls(files: PortFiles, certificate: bytes) -> PortTls:
    """Load the broker's TLS settings. `certificate` is the content of `files.certificate`.

    Blocks on file I/O. Raises `ConfigError`, naming the unusable file.
    """
    from flyq.security.tls.certificates import host_names  # imported late: clients must not load cryptography

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(_CIPHERS)
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0  # no session resumption: every connection presents its certificate
    context.set_alpn_protocols(["http/1.1"])
    _load_pair(context, files.certificate, files.key)
    if files.client_authority:
        trust_authority(context, files.client_authority)
        context.verify_mode = ssl.CERT_OPTIONAL  # a client without a certificate can still use a password
    try:
        cost = min(_measure_handshake(context) for _ in range(3))
    except ssl.SSLError as error:
        raise ConfigError(f"{files.certificate}: a TLS handshake with this certificate fails: {error}") from error
    return PortTls(context, endpoint_binding(_leaf_certificate(certificate)), cost, host_names(certificate))


def client_tls(authority: str = "", certificate: str = "", key: str = "") -> ssl.SSLContext:
    """Create a client context that verifies the broker's certificate and host name.

    Only the CA file `authority` is trusted if it is given, and otherwise the system's CAs. `certificate` and `key` are
    presented if the broker requests them. Blocks on file I/O. Raises `ConfigError`.
    """
    paths = [path and os.path.abspath(path) for path in (authority, certificate, key if certificate else "")]
    digest = digest_files([path for path in paths if path])  # first, so that a change during loading is noticed later
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    trust_authority(context, authority or None)
    if certificate:
        _load_pair(context, certificate, key or certificate)
    files = _CLIENT_FILES[context] = _ClientFiles(paths[0], paths[1], paths[2], digest, [], set())
    for name in _RECORDED:
        setattr(context, name, partial(_call_and_record, context, name, files))
    return context


def _call_and_record(context: ssl.SSLContext, name: str, files: _ClientFiles, /, *args: Any, **kwargs: Any) -> None:
    before = _authorities(context)
    getattr(type(context), name)(context, *args, **kwargs)
    files.added_authorities.update(_authorities(context) - before)
    call = (name, (), {}) if name == "load_cert_chain" else (name, args, kwargs)  # keep no passphrase
    files.calls.append(call)


def _authorities(context: ssl.SSLContext) -> set[bytes]:
    try:
        return set(context.get_ca_certs(binary_form=True))
    except RuntimeError:  # after `truststore.inject_into_ssl()`, a context cannot list them
        return set()


def reloading_tls(context: ssl.SSLContext) -> Reloading[ssl.SSLContext]:
    """Follow the files from which `client_tls` created a context. Any other context is constant."""
    files = _CLIENT_FILES.get(context)
    if files is None:
        return Reloading.constant(context)
    paths = [path for path in (files.authority, files.certificate, files.key) if path]
    return Reloading(paths, partial(_load_again, context, files), Loaded(context, files.digest))


def _load_again(original: ssl.SSLContext, files: _ClientFiles) -> ssl.SSLContext:
    if any(name == "load_cert_chain" for name, _, _ in files.calls):
        # A key cannot be copied to another context, and loading it again may need a deleted file or a prompt.
        if files.authority:
            trust_authority(original, files.authority)
        return original
    context = client_tls(files.authority, files.certificate, files.key)
    for name, args, kwargs in files.calls:
        try:
            getattr(context, name)(*args, **kwargs)
        except FileNotFoundError:  # a temporary CA file must not prevent every renewal
            for authority in files.added_authorities:
                context.load_verify_locations(cadata=authority)
        except OSError as error:
            raise ConfigError(f"the program's call of SSLContext.{name} cannot be repeated: {error}") from error
    for name in _ADJUSTABLE:
        setattr(context, name, getattr(original, name))
    return context


def trusted_file(context: ssl.SSLContext) -> str:
    """Return the CA file of a context from `client_tls`, or "" if it has none or is another context."""
    files = _CLIENT_FILES.get(context)
    return files.authority if files else ""


def client_certificate(context: ssl.SSLContext) -> ClientCertificate | None:
    """Read the certificate file of a context from `client_tls`. Return None if there is none or it is unreadable."""
    files = _CLIENT_FILES.get(context)
    if files is None or not os.path.isfile(files.certificate):
        return None
    from flyq.security.tls.certificates import validity  # imported late, because cryptography takes 8 MiB

    try:
        _, expires = validity(OsFileSystem().read_bytes(files.certificate, limit=MIB))
    except (OSError, ConfigError):
        return None
    return ClientCertificate(files.certificate, int(expires.timestamp() * 1000))


def _measure_handshake(context: ssl.SSLContext) -> float:
    """Measure the broker's CPU seconds for one handshake, which depend on the key and the OpenSSL configuration."""
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    broker, client, cpu_seconds = TlsPipe(context, server=True), TlsPipe(unverified, server=False), 0.0
    client.start()
    while not broker.established:
        flight = client.to_network()
        began = time.thread_time()
        broker.feed(flight)
        cpu_seconds += time.thread_time() - began
        client.feed(broker.to_network())
    return cpu_seconds


def _leaf_certificate(certificates: bytes) -> bytes:
    """Return the first certificate of a PEM chain, the server's own, in DER."""
    begin, end = b"-----BEGIN CERTIFICATE-----", b"-----END CERTIFICATE-----"
    text = begin + certificates.partition(begin)[2].partition(end)[0] + end
    return ssl.PEM_cert_to_DER_cert(text.decode("ascii"))


def _load_pair(context: ssl.SSLContext, certificate: str, key: str) -> None:
    try:
        # Without `password`, OpenSSL would prompt on the terminal for an encrypted key.
        context.load_cert_chain(certificate, key, password=lambda: "")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{certificate} and {key}: certificate and key cannot be used: {error}") from error


def endpoint_binding(certificate: bytes) -> ChannelBinding:
    """Return the RFC 5929 channel binding of a DER certificate, which stops a proxy from relaying a login.

    The certificate is hashed with its signature's hash function, or with SHA-256 if that is weak or absent. The binding
    type is `tls-server-end-point`, because Python does not offer `tls-exporter`, the type defined for TLS 1.3.
    """
    return ChannelBinding(
        _CHANNEL_BINDING,
        hashlib.new(_HASH_BY_SIGNATURE_OID.get(_signature_algorithm(certificate), "sha256"), certificate).digest(),
    )


def _signature_algorithm(certificate: bytes) -> bytes:
    """Return the OID of a DER certificate's signature algorithm, or meaningless bytes for malformed input."""
    content, _ = _der_item(certificate, 0)
    _, tbs_certificate_end = _der_item(certificate, content)
    algorithm, _ = _der_item(certificate, tbs_certificate_end)
    start, end = _der_item(certificate, algorithm)
    return certificate[start:end]


def _der_item(data: bytes, position: int) -> tuple[int, int]:
    """Return the start and end offsets of the content of the DER item at `position`."""
    size = data[position + 1] if position + 1 < len(data) else 0
    start = position + 2
    if size > 127:
        count = size - 128
        size = int.from_bytes(data[start : start + count], "big")
        start += count
    return start, min(start + size, len(data))
