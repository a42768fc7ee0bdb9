"""One class for each kind of credential. To test a new kind, add its class to `CREDENTIALS`."""

from __future__ import annotations

import datetime
import secrets
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Generator
from pathlib import Path
from typing import ClassVar, Self

from flyq.security.authn.scram import ScramClient
from flyq.security.tls.certificates import KeyPair, issue_client
from flyq.security.tls.port_tls import client_tls
from tests.integration.credentials.secured_broker import DAY, HOUR, SecuredBroker

AFTER_THE_END = HOUR + 300
"""The seconds after which a credential for an hour has ended, with any tolerance for clock skew."""

SaslMessages = Generator[bytes, bytes, None]
"""Yields the client's messages, and is sent the broker's responses."""


class CommandFailed(Exception):
    """The command that should issue a credential has failed. The argument is its output."""


class Credential(ABC):
    """A credential of `user`. The class attributes decide which tests apply to its kind.

    Attributes:
        expiry_reason: A pattern for the error that a client gets for an expired one.
        mechanism: Its SASL mechanism, or "" if it is presented in the TLS handshake.
        has_files: A client can be given the path of a file that holds it.
        is_recognizable: Its secret has a form by which it can be told from other text.
        has_session_limit: `listen.session_ms` limits its sessions.
        is_renewed_by_hand: An operator must replace it before it expires.
        is_timed_by_the_cluster: FlyQ computes its end from a lifetime, in `issue_by_command`.
        secret: The text that must never be repeated.
    """

    expiry_reason: ClassVar[str]
    mechanism: ClassVar[str] = ""
    has_files: ClassVar[bool] = True
    is_recognizable: ClassVar[bool] = True
    has_session_limit: ClassVar[bool] = False
    is_renewed_by_hand: ClassVar[bool] = True
    is_timed_by_the_cluster: ClassVar[bool] = False

    def __init__(self, broker: SecuredBroker, user: str, secret: str) -> None:
        self.broker, self.user, self.secret = broker, user, secret

    @classmethod
    @abstractmethod
    async def issue(cls, broker: SecuredBroker, user: str, seconds: float = HOUR) -> Self:
        """Return a credential that ends after `seconds`."""

    @abstractmethod
    def settings(self) -> dict[str, str]:
        """Return its `[client]` settings, after writing any files. All credentials of a user have the same paths."""

    async def renewed(self) -> Self:
        """Return its successor, which lasts for at least a month."""
        return await self.issue(self.broker, self.user, 30 * DAY)

    async def expired(self) -> Self:
        """Return it as it is after its end."""
        self.broker.clock.shift = AFTER_THE_END
        return self

    def tls(self) -> ssl.SSLContext:
        return client_tls(self.broker.authority)

    def sasl(self) -> SaslMessages:
        """Return the messages of `mechanism`."""
        yield from ()

    def login(self) -> dict[str, str]:
        """Return the arguments of the native client's `Login`."""
        return {}

    def http_headers(self) -> dict[str, str]:
        return {}

    def login_form(self) -> dict[str, str]:
        """Return the fields that an HTTP client must first exchange for a cookie, if any."""
        return {}

    def is_repeated_in(self, text: str) -> bool:
        """Return whether `text` has a part of the secret. Messages may truncate their input, or change its case."""
        secret, text = self._secret_part().lower(), text.lower()
        return any(secret[start : start + 16] in text for start in range(len(secret) - 15))

    def _secret_part(self) -> str:
        return self.secret

    def _write(self, suffix: str, content: str) -> str:
        """Replace a file atomically, as a secret store does."""
        path, new = (Path(self.broker.directory, f"{self.user}.{ending}") for ending in (suffix, "new"))
        new.write_text(content)
        return str(new.replace(path))


class Password(Credential):
    """A password has an end only as the previous one of a rotation."""

    expiry_reason = "the user name or the password is wrong"  # more detail would confirm a guess
    mechanism = "SCRAM-SHA-256"
    has_files = is_recognizable = False
    has_session_limit = is_timed_by_the_cluster = True

    @classmethod
    async def issue(cls, broker: SecuredBroker, user: str, seconds: float = HOUR) -> Self:
        password = await cls._set(broker, user)
        await broker.client.admin.rotate_password(user, password._successor, overlap_ms=round(seconds * 1000))
        return password

    @classmethod
    async def issue_by_command(cls, broker: SecuredBroker, user: str, clock_shift: float) -> Self:
        password = await cls._set(broker, user)
        line = f"admin users rotate-password {user} --overlap 1h"
        await _output(broker, line, clock_shift, FLYQ_NEW_PASSWORD=password._successor)
        return password

    @classmethod
    async def _set(cls, broker: SecuredBroker, user: str) -> Self:
        password = cls(broker, user, secrets.token_hex(16))
        await broker.client.admin.alter_user(user, password.secret)
        return password

    @property
    def _successor(self) -> str:
        return self.secret[::-1]

    async def renewed(self) -> Self:
        return type(self)(self.broker, self.user, self._successor)

    def settings(self) -> dict[str, str]:
        return {"user": self.user, "password": self.secret}

    login = login_form = settings

    def sasl(self) -> SaslMessages:
        scram = ScramClient(self.user, self.secret, secrets.token_urlsafe(24))
        challenge = yield scram.first()
        scram.check((yield scram.final(challenge)))


class _BearerToken(Credential):
    def settings(self) -> dict[str, str]:
        return {"token_file": self._write("token", f"{self.secret}\n")}

    def login(self) -> dict[str, str]:
        return {"token": self.secret}

    def http_headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.secret}"}


class Token(_BearerToken):
    expiry_reason = "no longer valid"
    mechanism = "PLAIN"
    is_timed_by_the_cluster = True

    @classmethod
    async def issue(cls, broker: SecuredBroker, user: str, seconds: float = HOUR) -> Self:
        expires_ms = round((time.time() + seconds) * 1000)
        return cls(broker, user, await broker.client.admin.create_token(user, expires_ms=expires_ms))

    @classmethod
    async def issue_by_command(cls, broker: SecuredBroker, user: str, clock_shift: float) -> Self:
        output = await _output(broker, f"admin tokens create {user} --expires 1h", clock_shift)
        return cls(broker, user, next(word for word in output.split() if word.startswith("flyq_")))

    def sasl(self) -> SaslMessages:
        yield f"\0token\0{self.secret}".encode()

    def _secret_part(self) -> str:
        return self.secret.split("_", 2)[2]  # the id is public


class Certificate(Credential):
    """`secret` is the private key."""

    expiry_reason = r"(?i)certificate.*expired"
    _certificate = ""

    @classmethod
    async def issue(cls, broker: SecuredBroker, user: str, seconds: float = HOUR) -> Self:
        authority = KeyPair(*((broker.directory / f"authority.{suffix}").read_bytes() for suffix in ("pem", "key")))
        pair = issue_client(authority, user, datetime.datetime.now(datetime.UTC), seconds / DAY)
        issued = cls(broker, user, pair.key.decode())
        issued._certificate = pair.certificate.decode()
        return issued

    async def expired(self) -> Self:
        """OpenSSL checks a new connection's certificate against the real time."""
        return await self.issue(self.broker, self.user, -60)

    def settings(self) -> dict[str, str]:
        return {"certificate": self._write("pem", self._certificate), "key": self._write("key", self.secret)}

    def tls(self) -> ssl.SSLContext:
        return client_tls(self.broker.authority, **self.settings())

    def _secret_part(self) -> str:
        return "".join(self.secret.splitlines()[1:-1])


class OAuth(_BearerToken):
    expiry_reason = "expired"
    mechanism = "OAUTHBEARER"
    has_session_limit = True
    is_renewed_by_hand = False

    @classmethod
    async def issue(cls, broker: SecuredBroker, user: str, seconds: float = HOUR) -> Self:
        # In whole seconds, `iat` could not tell a new token from one that was revoked a moment ago.
        return cls(broker, user, broker.issuer.mint(user, lifetime=seconds, iat=time.time()))

    def sasl(self) -> SaslMessages:
        yield f"n,,\x01auth=Bearer {self.secret}\x01\x01".encode()

    def _secret_part(self) -> str:
        return self.secret.partition(".")[2]  # all tokens of a key have the same header


CREDENTIALS = (Password, Token, Certificate, OAuth)


async def _output(broker: SecuredBroker, line: str, clock_shift: float, **variables: str) -> str:
    async with broker.command(line, clock_shift=clock_shift, **variables) as command:
        if await command.exit_code():
            raise CommandFailed(command.output)
        return command.output
