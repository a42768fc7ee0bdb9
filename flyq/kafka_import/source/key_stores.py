"""Reads certificates and private keys from PEM, PKCS12 and JKS stores. No I/O."""

from __future__ import annotations

import hashlib
import re
import struct
import warnings
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import pkcs12

from flyq.kafka.wire import Reader
from flyq.model.errors import ConfigError, MalformedFrame

_PEM_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]{1,40})-----((?>[^-]|-(?!-))*+)-----END \1-----")
_PKCS12_KEY_BAG = bytes.fromhex("060b2a864886f70d010c0a0102")
"""The identifier of an encrypted key. keytool and OpenSSL write it outside the store's encrypted part."""
_JKS_START = bytes.fromhex("feedfeed00000002")
_JKS_KEY, _JKS_CERTIFICATE = 1, 2
_JKS_KEY_PROTECTOR = bytes.fromhex("060a2b060104012a02110101")
_SHA1_BYTES = 20
_U16, _U32 = struct.Struct(">H"), struct.Struct(">I")
_LIBRARY_ERRORS = ValueError, TypeError, UnsupportedAlgorithm, InternalError, x509.InvalidVersion
_CONVERT = "convert it with `keytool -importkeystore -srckeystore OLD -destkeystore NEW.p12 -deststoretype PKCS12`"


class Store(NamedTuple):
    """A store's contents. With a `key`, the certificates start with that key's own. `advice` is for a failed login."""

    certificates: list[x509.Certificate]
    key: PrivateKeyTypes | None = None
    advice: str = ""


def parse_store(data: bytes, password: str, key_password: str | None = None) -> Store:
    """Read a store, and its private key unless `key_password` is None. Raises `ConfigError`.

    The content decides the format, because files named `.jks` have been PKCS12 by default since Java 9.
    """
    with warnings.catch_warnings(action="ignore"):  # about BER encoding and the serial numbers of old public CAs
        if data.startswith(_JKS_START):
            try:
                return _jks(data, key_password)
            except (MalformedFrame, *_LIBRARY_ERRORS):
                raise ConfigError("the JKS store is damaged") from None
        if b"-----BEGIN " in data:
            return _pem(data, key_password)
        if not data.startswith(b"\x30"):
            raise ConfigError(f"this is not a PEM, PKCS12 or JKS store; {_CONVERT}")
        try:
            key, own, others = pkcs12.load_key_and_certificates(data, password.replace("\0", "").encode() or None)
        except _LIBRARY_ERRORS:
            raise ConfigError("the store's password is wrong or missing, or the file is not valid PKCS12") from None
        if key_password is None or own is None:
            return Store([own, *others] if own else others, None if key_password is None else key)
        keys = data.count(_PKCS12_KEY_BAG)  # the library returns only the first one
        return Store(_chain(own, others), key, _select_a_key(keys) if keys > 1 else "")


def _select_a_key(keys: int) -> str:
    return f"the store has {keys} private keys; {_CONVERT}, and select one with -srcalias"


def _chain(own: x509.Certificate, others: list[x509.Certificate]) -> list[x509.Certificate]:
    """Return a certificate and its issuers. Java refuses a long chain, and the store may also hold every public CA."""
    chain = [own]
    try:
        for certificate in chain:
            chain += [other for other in others if other.subject == certificate.issuer and other not in chain]
    except _LIBRARY_ERRORS:
        raise ConfigError("a certificate in the store has an invalid name") from None
    return chain


def _pem(data: bytes, key_password: str | None) -> Store:
    certificates, key = [], None
    for label, body in _PEM_BLOCK.findall(data):
        # A value in a properties file has lost its line breaks. Those after headers such as DEK-Info must stay.
        lines = body.strip() if b":" in body else b"\n".join(re.findall(rb".{1,64}", b"".join(body.split())))
        block = b"-----BEGIN %s-----\n%s\n-----END %s-----\n" % (label, lines, label)
        encrypted = b"ENCRYPTED" in label or b":" in body
        try:
            if label == b"CERTIFICATE":
                certificates.append(x509.load_pem_x509_certificate(block))
            elif label.endswith(b"PRIVATE KEY") and key_password is not None:
                key = serialization.load_pem_private_key(block, key_password.encode() if encrypted else None)
        except _LIBRARY_ERRORS:
            problem = "ssl.key.password is wrong or missing" if encrypted else f"a {label.decode()} block is invalid"
            raise ConfigError(problem) from None
    return Store(certificates, key)


def _jks(data: bytes, key_password: str | None) -> Store:
    """Only keys are encrypted. The store's password protects a final digest, whose check is optional in Java too."""
    reader = Reader(memoryview(data), False, len(_JKS_START))

    def field(length: struct.Struct) -> bytes:
        return bytes(reader.take(reader.unpack(length)[0]))

    def certificate() -> x509.Certificate:
        field(_U16)  # the type, always X.509
        return x509.load_der_x509_certificate(field(_U32))

    trusted, keys = [], []
    for _ in range(reader.unpack(_U32)[0]):
        (kind,) = reader.unpack(_U32)
        field(_U16)  # the alias
        reader.take(8)  # the creation time
        if kind == _JKS_KEY:
            keys.append((field(_U32), [certificate() for _ in range(reader.unpack(_U32)[0])]))
        elif kind == _JKS_CERTIFICATE:
            trusted.append(certificate())
        else:
            raise ValueError(kind)
    if key_password is None or not keys:
        return Store(trusted + [chain[0] for _, chain in keys if chain])
    if len(keys) > 1:
        raise ConfigError(_select_a_key(len(keys)))
    return Store(keys[0][1], _jks_key(keys[0][0], key_password))


def _jks_key(protected: bytes, password: str) -> PrivateKeyTypes:
    """Decrypt a key. Its DER octet string holds a salt, the key XORed with a chain of SHA-1 digests, and a digest."""
    octets = protected.partition(_JKS_KEY_PROTECTOR)[2].removeprefix(b"\x05\0")
    if len(octets) < 2 * _SHA1_BYTES:
        raise ConfigError(f"the private key has an unknown encryption; {_CONVERT}")
    content = octets[2 + max(octets[1] - 128, 0) :]

    def digest(data: bytes) -> bytes:
        return hashlib.sha1(password.encode("utf-16-be") + data).digest()  # noqa: S324

    block, encrypted, stream = content[:_SHA1_BYTES], content[_SHA1_BYTES:-_SHA1_BYTES], bytearray()
    while len(stream) < len(encrypted):
        stream += (block := digest(block))
    plain = bytes(a ^ b for a, b in zip(encrypted, stream, strict=False))
    if digest(plain) != content[-_SHA1_BYTES:]:
        raise ConfigError("ssl.key.password, or else ssl.keystore.password, is wrong or missing")
    return serialization.load_der_private_key(plain, None)
