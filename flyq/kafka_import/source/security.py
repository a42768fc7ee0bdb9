"""Turns the properties of Kafka's Java client or of librdkafka into a TLS context and SASL credentials."""

from __future__ import annotations

import re
import secrets
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from flyq.client.credentials.tokens import TokenSource
from flyq.host.os_filesystem import OsFileSystem, write_private
from flyq.host.temporary import temporary_directory
from flyq.kafka_import.source.properties import parse_jaas
from flyq.model.errors import ConfigError
from flyq.model.limits import MIB
from flyq.model.messages.authenticate import OAUTHBEARER
from flyq.model.security import ScramHash

if TYPE_CHECKING:
    from flyq.kafka_import.source.key_stores import Store

PLAIN = "PLAIN"
SCRAM = {algorithm.mechanism: algorithm for algorithm in ScramHash}
_PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
_TRUST_KEYS = ("ssl.truststore.location", "ssl.truststore.certificates", "ssl.ca.location", "ssl.ca.pem")
_IDENTITY_KEYS = (
    "ssl.keystore.location", "ssl.keystore.certificate.chain", "ssl.keystore.key",
    "ssl.certificate.location", "ssl.certificate.pem", "ssl.key.location", "ssl.key.pem",
)  # fmt: skip
_LOGIN_KEYS = ("sasl.jaas.config", "sasl.username", "sasl.password", "sasl.oauthbearer.token.endpoint.url")
_MAX_STORE_BYTES = 16 * MIB


@dataclass(frozen=True)
class Security:
    """How to connect to Kafka. `mechanism` is empty without SASL. `advice` names a possible cause of a failure."""

    tls: ssl.SSLContext | None = None
    mechanism: str = ""
    user: str = ""
    password: str = field(default="", repr=False)
    advice: str = ""
    tokens: TokenSource | None = None
    extensions: Mapping[str, str] = field(default_factory=dict)
    """The SASL extensions of OAUTHBEARER."""

    def as_latin_1(self) -> Security:
        """Return the login as Java reads it from a UTF-8 file. A broker reads its own file in the same way."""
        user, password = (text.encode().decode("latin-1") for text in (self.user, self.password))
        return replace(self, user=user, password=password)


def load_security(properties: Mapping[str, str]) -> Security:
    """Read the stores that the properties name. Other client settings are ignored. Raises `ConfigError`."""
    for key in (*_LOGIN_KEYS, *_TRUST_KEYS, *_IDENTITY_KEYS):
        if properties.get(key) and "security.protocol" not in properties:
            raise ConfigError(f"{key} needs security.protocol: one of {', '.join(_PROTOCOLS)}")
    protocol = properties.get("security.protocol", "PLAINTEXT").upper()
    if protocol not in _PROTOCOLS:
        raise ConfigError(f"security.protocol must be one of {', '.join(_PROTOCOLS)}, without quotes or a comment")
    used = tuple(f"{part}." for part in protocol.lower().split("_"))
    for key, value in properties.items():
        if key.startswith(used) and "config.providers" in properties and re.search(r"\$\{\w+:", value):
            raise ConfigError(f"{key[:50]} uses a config provider, which is not supported; write the value itself")
    tls = _verifying_context(properties) if protocol.endswith("SSL") else None
    advice = _load_identity(tls, properties) if tls else ""
    if not protocol.startswith("SASL"):
        return Security(tls, advice=advice)
    mechanism = (properties.get("sasl.mechanism") or properties.get("sasl.mechanisms", "")).upper()
    if mechanism == OAUTHBEARER:
        # Imported late, so that the health checks of the image start faster.
        from flyq.kafka_import.source.oauth import sasl_extensions, token_source

        jaas = parse_jaas(text) if (text := properties.get("sasl.jaas.config")) else {}
        tokens = token_source(properties, jaas, _provider_context(properties, jaas))
        return Security(tls, mechanism, advice=advice, tokens=tokens, extensions=sasl_extensions(properties, jaas))
    if mechanism not in (PLAIN, *SCRAM):
        raise ConfigError(
            f"sasl.mechanism must be {PLAIN}, {', '.join(SCRAM)} or {OAUTHBEARER}; Kerberos is not supported"
        )
    return Security(tls, mechanism, *_password_login(properties), advice)


def _provider_context(properties: Mapping[str, str], jaas: Mapping[str, str]) -> ssl.SSLContext | None:
    """Java takes the OAuth provider's trust store from the JAAS options, and librdkafka from `https.ca.*`."""
    trust = {key: value for key, value in jaas.items() if key.startswith("ssl.truststore.")}
    trust |= {f"ssl.ca.{kind}": value for kind in ("location", "pem") if (value := properties.get(f"https.ca.{kind}"))}
    return _verifying_context(trust) if trust else None


def _password_login(properties: Mapping[str, str]) -> tuple[str, str]:
    options = {key: properties.get(f"sasl.{key}", "") for key in ("username", "password")}
    if jaas := properties.get("sasl.jaas.config"):
        options |= parse_jaas(jaas)
    if options.get("tokenauth", "").lower() == "true":
        raise ConfigError("delegation tokens are not supported; use a user's password")
    if not (options["username"] and options["password"]):
        raise ConfigError(
            "SASL needs a username and a password, in sasl.jaas.config or as sasl.username and sasl.password; "
            "a line that continues must end with a backslash"
        )
    return options["username"], options["password"]


def _verifying_context(properties: Mapping[str, str]) -> ssl.SSLContext:
    from cryptography.hazmat.primitives import serialization as s  # imported late, because it takes 8 MiB

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Java, a trusted certificate need not be a root
    if properties.get("enable.ssl.certificate.verification", "").lower() == "false":
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context
    identification = properties.get("ssl.endpoint.identification.algorithm", "https")
    context.check_hostname = identification.lower() not in ("", "none")
    location = properties.get("ssl.ca.location", "")
    if is_directory := bool(location) and "\0" not in location and OsFileSystem().is_dir(location):
        context.load_verify_locations(capath=location)
    if is_directory or location == "probe":  # librdkafka's name for the system's certificates
        properties = {**properties, "ssl.ca.location": ""}
    if trusted := _store(properties, _TRUST_KEYS, properties.get("ssl.truststore.password", ""), None):
        context.load_verify_locations(cadata=b"".join(c.public_bytes(s.Encoding.DER) for c in trusted.certificates))
    elif not is_directory:
        context.load_default_certs()
    return context


def _load_identity(context: ssl.SSLContext, properties: Mapping[str, str]) -> str:
    """Load the client certificate, if there is one. Return the advice for a failed connection."""
    from cryptography.hazmat.primitives import serialization as s

    password, given = properties.get("ssl.keystore.password", ""), list(filter(properties.get, _IDENTITY_KEYS))
    if not (identity := _store(properties, _IDENTITY_KEYS, password, properties.get("ssl.key.password") or password)):
        return ""
    if identity.key is None:
        problem = f"there is no private key in {' or '.join(given)}"
        if given == ["ssl.keystore.location"]:  # Java then connects without a certificate
            return problem
        raise ConfigError(problem)
    # The ssl module loads keys only from files, so encrypt this one with a password that stays in memory.
    secret = secrets.token_hex().encode()
    pem = identity.key.private_bytes(s.Encoding.PEM, s.PrivateFormat.PKCS8, s.BestAvailableEncryption(secret))
    pem += b"".join(certificate.public_bytes(s.Encoding.PEM) for certificate in identity.certificates)
    with temporary_directory("flyq-import-") as directory:
        write_private(path := f"{directory}/client.pem", pem)
        try:
            context.load_cert_chain(path, password=secret)
        except ssl.SSLError as error:
            raise ConfigError(f"the client certificate and its key cannot be used: {error}") from None
    return identity.advice and f"the first key of ssl.keystore.location was used, but {identity.advice}"


def _store(
    properties: Mapping[str, str], keys: tuple[str, ...], password: str, key_password: str | None
) -> Store | None:
    """Combine the files and inline values of `keys`. Return None if none of them is set."""
    from flyq.kafka_import.source.key_stores import Store, parse_store

    given, found = [key for key in keys if properties.get(key)], Store([])
    for key in given:
        value, is_path = properties[key], key.endswith(".location")
        if is_path and ("-----BEGIN" in value or "\0" in value):
            raise ConfigError(f"{key} must be the path of a file")
        try:
            data = OsFileSystem().read_bytes(value, limit=_MAX_STORE_BYTES) if is_path else value.encode()
            part = parse_store(data, password, key_password)
        except OSError as error:
            raise ConfigError(f"{key}: {value} cannot be read: {error.strerror}") from None
        except ConfigError as error:
            raise ConfigError(f"{key}: {error.message}") from None
        found = Store(found.certificates + part.certificates, found.key or part.key, found.advice or part.advice)
    if given and not found.certificates:
        raise ConfigError(f"there is no certificate in {' or '.join(given)}")
    return found if given else None
