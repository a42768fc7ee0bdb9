"""TLS on the client port: channel bindings, mapping of certificates to users, and verifier files."""

from __future__ import annotations

import datetime
import hashlib

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from hypothesis import given
from hypothesis import strategies as st

from flyq.model.errors import ConfigError, FlyqError
from flyq.security.authn.principal_rules import certificate_user, parse_rule
from flyq.security.authn.scram import make_credential
from flyq.security.authn.verifier import new_credentials, read_sha512_verifier, read_verifier, write_verifier
from flyq.security.tls.port_tls import endpoint_binding

NOW = datetime.datetime.now(datetime.UTC)


@pytest.mark.parametrize(
    ("signed_with", "name"), [(hashes.SHA256(), "sha256"), (hashes.SHA384(), "sha384"), (hashes.SHA512(), "sha512")]
)
def test_the_binding_is_hashed_as_the_certificate_was(signed_with: hashes.HashAlgorithm, name: str) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "broker" * 10)])
    builder = x509.CertificateBuilder().subject_name(subject).issuer_name(subject).public_key(key.public_key())
    builder = builder.serial_number(7).not_valid_before(NOW).not_valid_after(NOW + datetime.timedelta(days=1))
    made = builder.sign(key, signed_with)  # type: ignore[arg-type]
    der = made.public_bytes(serialization.Encoding.DER)
    assert endpoint_binding(der) == ("tls-server-end-point", hashlib.new(name, der).digest())


@given(st.binary(max_size=200))
def test_any_bytes_have_a_binding(data: bytes) -> None:
    assert endpoint_binding(data).data


SHOWN = {
    "subject": ((("organizationName", "Example"),), (("commonName", "shop.jobs"),)),
    "subjectAltName": (
        ("DNS", "a.example.org"),
        ("DNS", "shop.example.com"),
        ("email", "anna@example.com"),
        ("URI", "x:1"),
    ),
}


@pytest.mark.parametrize(
    ("rule", "user"),
    [
        ("CN=*", "shop.jobs"),
        ("CN=*.jobs", "shop"),
        ("CN=shop.*", "jobs"),
        ("CN=shop.jobs -> worker", "worker"),
        ("CN=shop", None),
        ("CN=shop.jobs*", None),  # the star stands for something
        ("DNS=*.example.com", "shop"),
        ("O=Example->all", "all"),
        ("OU=*", None),
        ("EMAIL=*@example.com", "anna"),
        ("URI=*", None),  # no user can be called so
        ("URI=x:1 -> one", "one"),
    ],
)
def test_certificate_principal(rule: str, user: str | None) -> None:
    assert certificate_user(SHOWN, [parse_rule(rule)]) == user


def test_the_first_rule_that_fits_decides() -> None:
    rules = [parse_rule(rule) for rule in ("OU=*", "DNS=*.example.com", "CN=*")]
    assert certificate_user(SHOWN, rules) == "shop"
    assert certificate_user({}, rules) is None


@pytest.mark.parametrize("rule", ["", "CN", "CN=", "XX=*", "CN=*a*", "CN=a -> ü", "CN=a -> "])
def test_invalid_mapping_rules(rule: str) -> None:
    with pytest.raises(ConfigError):
        parse_rule(rule)


def test_a_verifier_round_trips() -> None:
    credential = make_credential("pencil", b"salt" * 4)
    line = write_verifier("anna", credential)
    assert line.startswith("anna:SCRAM-SHA-256$16384:") and "pencil" not in line
    assert read_verifier(line) == ("anna", credential)
    for wrong in (line.replace("16384", "16"), line.replace("$", ";"), line[:-8], "ü" + line, ""):
        with pytest.raises(FlyqError):
            read_verifier(wrong)


def test_a_second_line_holds_the_sha_512_verifier() -> None:
    sha256, sha512 = new_credentials("pencil")
    text = write_verifier("anna", sha256, sha512)
    for saved in (text, text.replace("\n", "\r\n"), text.replace("\n", " \n\n")):
        assert (read_verifier(saved), read_sha512_verifier(saved)) == (("anna", sha256), sha512)
    assert read_sha512_verifier(write_verifier("anna", sha256)) is None
    for wrong in (text.replace("anna", "bob", 1), text[:-9], text + text, write_verifier("anna", sha256, sha256)):
        with pytest.raises(FlyqError):
            read_sha512_verifier(wrong)
