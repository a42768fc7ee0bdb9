"""An intermediate CA is a trust anchor for clients, brokers and peers, without extending trust to its siblings."""

from __future__ import annotations

import datetime
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from flyq.security.tls.certificates import Identity, KeyPair, create_authority, issue_node
from flyq.security.tls.peer_tls import PeerTls, PeerTlsFiles, load_peer_tls, verify_handshake
from flyq.security.tls.port_tls import PortFiles, client_tls, load_port_tls

NOW = datetime.datetime.now(datetime.UTC)
ROOT = create_authority("root", NOW)


def intermediate(name: str) -> KeyPair:
    pair = create_authority(name, NOW)
    own, root = (x509.load_pem_x509_certificate(p.certificate) for p in (pair, ROOT))
    validity = own.not_valid_before_utc, own.not_valid_after_utc
    builder = x509.CertificateBuilder(root.subject, own.subject, own.public_key(), own.serial_number, *validity)
    builder = builder.add_extension(x509.BasicConstraints(True, 0), True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier(name.encode()), False)
    signed = builder.sign(serialization.load_pem_private_key(ROOT.key, None), hashes.SHA256())
    return KeyPair(signed.public_bytes(serialization.Encoding.PEM), pair.key)


@pytest.mark.parametrize("port", ["peer", "client"])
def test_only_the_given_intermediate_is_trusted(tmp_path: Path, port: str) -> None:
    trusted = intermediate("trusted")
    authority, certificate, key = (str(tmp_path / name) for name in ("ca.crt", "tls.crt", "tls.key"))
    Path(authority).write_bytes(trusted.certificate)

    def contexts(issuer: KeyPair) -> PeerTls:
        node = issue_node(issuer, Identity("c", 1), NOW)
        Path(certificate).write_bytes(node.certificate + issuer.certificate + ROOT.certificate)
        Path(key).write_bytes(node.key)
        if port == "peer":
            return load_peer_tls(PeerTlsFiles(authority=authority, certificate=certificate, key=key))
        server = load_port_tls(PortFiles(certificate, key, authority), node.certificate).context
        client = client_tls(authority, certificate, key)
        client.check_hostname = False  # the handshake in memory has no host
        return PeerTls(server, client)

    good, other = contexts(trusted), contexts(intermediate("sibling"))
    verify_handshake(good)
    for mixed in PeerTls(good.server, other.client), PeerTls(other.server, good.client):
        with pytest.raises(ssl.SSLCertVerificationError):
            verify_handshake(mixed)
