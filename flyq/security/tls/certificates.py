"""Create and check a cluster's CA and broker certificates (RF15). PEM bytes and times are arguments.

Import this module only when needed: `cryptography` takes 8 MiB, which a standalone broker can avoid.
"""

from __future__ import annotations

import datetime
import ipaddress
import re
from collections.abc import Iterable
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from flyq.model.errors import ConfigError
from flyq.model.limits import MAX_CLUSTER_ID, MAX_NODE_ID
from flyq.security.tls.identity import Identity, parse_identity

AUTHORITY_DAYS = 20 * 365
NODE_DAYS = 10 * 365
"""Brokers are few and their certificates are replaced by hand: an expiry that nobody expects stops the cluster."""
BACKDATED = datetime.timedelta(days=1)
"""A broker whose clock is behind accepts a new certificate."""

_MALFORMED = (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)
_CLUSTER_ID = re.compile(r"[A-Za-z0-9._~-]+")


class KeyPair(NamedTuple):
    """A certificate and its private key, both PEM. The key is not encrypted: files that hold it get mode 0600."""

    certificate: bytes
    key: bytes


def create_authority(cluster_id: str, now: datetime.datetime) -> KeyPair:
    """A new authority for one cluster. `now` is in UTC. Raises `ConfigError` for an id that no URI can hold."""
    _check_cluster_id(cluster_id)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"FlyQ {cluster_id}"[:64])])
    builder = _builder(name, name, key.public_key(), now, AUTHORITY_DAYS)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_usage(signs_certificates=True), critical=True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    return _pair(builder.sign(key, hashes.SHA256()), key)


def issue_node(authority: KeyPair, identity: Identity, now: datetime.datetime, hosts: Iterable[str] = ()) -> KeyPair:
    """A new certificate for one broker, for both ends of a connection. `hosts`: names and addresses under which clients
    reach it. `now` is in UTC. Raises `ConfigError` when the authority's PEM cannot be read or the identity cannot be
    named."""
    _check_cluster_id(identity.cluster_id)
    if parse_identity(str(identity)) != identity:
        raise ConfigError(f"a node id must be from 0 to {MAX_NODE_ID}, not {identity.node_id}")
    try:
        issuer = x509.load_pem_x509_certificate(authority.certificate)
        signer = serialization.load_pem_private_key(authority.key, None)
    except (ValueError, TypeError) as error:
        raise ConfigError(f"the CA certificate or key is not valid PEM: {error}") from error
    if not isinstance(signer, ec.EllipticCurvePrivateKey) or signer.public_key() != issuer.public_key():
        raise ConfigError("the CA key does not match its certificate")
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"node-{identity.node_id}")])
    builder = _builder(name, issuer.subject, key.public_key(), now, NODE_DAYS)
    extensions: list[tuple[x509.ExtensionType, bool]] = [
        (x509.BasicConstraints(ca=False, path_length=None), True),
        (_usage(signs_certificates=False), True),
        (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), False),
        (x509.SubjectAlternativeName([x509.UniformResourceIdentifier(str(identity)), *map(_name, hosts)]), False),
        (x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False),
        (x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False),
    ]
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical=critical)
    return _pair(builder.sign(signer, hashes.SHA256()), key)


def check_certificate(certificate: bytes, identity: Identity, now: datetime.datetime) -> datetime.timedelta:
    """How long a broker's own certificate is still good. Raises `ConfigError` when it is another one's, or not valid at
    `now`."""
    try:
        found = x509.load_pem_x509_certificate(certificate)
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    except x509.ExtensionNotFound:
        uris = []
    except _MALFORMED as error:
        raise ConfigError(f"the certificate cannot be read: {error}") from error
    if not uris:
        raise ConfigError(f"the certificate has no broker URI SAN; reissue it with the subjectAltName URI:{identity}")
    if [parse_identity(uri) for uri in uris] != [identity]:
        raise ConfigError(f"the certificate is for {', '.join(uris)[:200]}, this broker is {identity}")
    if now < found.not_valid_before_utc:
        raise ConfigError(
            f"the certificate is not valid before {found.not_valid_before_utc:%Y-%m-%d %H:%M} UTC; the current time is "
            f"{now:%Y-%m-%d %H:%M}"
        )
    if now >= found.not_valid_after_utc:
        raise ConfigError(f"the certificate expired on {found.not_valid_after_utc:%Y-%m-%d %H:%M} UTC; renew it")
    return found.not_valid_after_utc - now


def validity(certificate: bytes) -> tuple[str, datetime.datetime]:
    """(subject, end in UTC) of a certificate in PEM. Raises `ConfigError`."""
    try:
        found = x509.load_pem_x509_certificate(certificate)
    except ValueError as error:
        raise ConfigError(f"the certificate cannot be read: {error}") from error
    return found.subject.rfc4514_string()[:200], found.not_valid_after_utc


def host_names(certificate: bytes) -> frozenset[str]:
    """Return the DNS names and IP addresses of a PEM certificate in lower case; none if they cannot be parsed."""
    try:
        extensions = x509.load_pem_x509_certificate(certificate).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, *_MALFORMED):
        return frozenset()
    hosts = (name.value for name in names if isinstance(name, x509.DNSName | x509.IPAddress))
    return frozenset(str(host).lower().removesuffix(".") for host in hosts)


def _name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _check_cluster_id(cluster_id: str) -> None:
    if not _CLUSTER_ID.fullmatch(cluster_id) or len(cluster_id) > MAX_CLUSTER_ID:
        raise ConfigError(
            f"a cluster id must have 1 to {MAX_CLUSTER_ID} letters, digits, dots, tildes, dashes and underscores, not "
            f"{cluster_id!r}"
        )


def _builder(
    subject: x509.Name, issuer: x509.Name, public_key: ec.EllipticCurvePublicKey, now: datetime.datetime, days: int
) -> x509.CertificateBuilder:
    builder = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(public_key)
    builder = builder.serial_number(x509.random_serial_number())
    return builder.not_valid_before(now - BACKDATED).not_valid_after(now + datetime.timedelta(days=days))


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    return KeyPair(
        certificate.public_bytes(serialization.Encoding.PEM),
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
