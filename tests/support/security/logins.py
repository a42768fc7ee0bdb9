"""`Logins` with a clock, metadata and an OAuth verifier that a test controls."""

from __future__ import annotations

import asyncio

import msgspec

from flyq.model.errors import AuthenticationFailed, BrokerBusy
from flyq.model.security import Acl, Operation, ResourceKind, SecurityView, User
from flyq.security.authn.logins import Logins
from flyq.security.authn.oauth import VerifiedToken
from flyq.security.authn.principal_rules import parse_rule
from flyq.security.authn.scram import make_credential

ISSUER = "https://sso.example"
NOW_MS = 1_700_000_000_000
SESSION_MS = 3_600_000
TOKEN_MS = 60_000


def bearer_message(token: str, acting_as: str = "") -> bytes:
    return f"n,{acting_as and 'a=' + acting_as},\x01auth=Bearer {token}\x01\x01".encode()


def everything(user: str) -> Acl:
    return Acl(f"User:{user}", Operation.ALL, ResourceKind.ALL, "*")


class FakeVerifier:
    """Accepts `eyJ.USER.KIND`, until `ends_ms`.

    The kind `rule` means that a rule spells out the user, `new-key` waits for `key_fetched`, `outage` raises
    `BrokerBusy`, and `expired` is refused.
    """

    def __init__(self, ends_ms: int) -> None:
        self.ends_ms = ends_ms
        self.issued_ms: int | None = None
        self.is_waiting = asyncio.Event()
        self.key_fetched = asyncio.Event()

    async def verify(self, text: str) -> VerifiedToken:
        _, user, kind = text.split(".")
        if kind == "new-key":
            self.is_waiting.set()
            await self.key_fetched.wait()
        elif kind == "outage":
            raise BrokerBusy("the provider is unreachable")
        elif kind == "expired":
            raise AuthenticationFailed("the token expired; the time is now", {"issuer": ISSUER, "subject": "id-7"})
        return VerifiedToken(user, kind != "rule", ISSUER, "id-7", self.ends_ms, self.issued_ms)


class LoginRig:
    """The user `ann`, whose password is `pencil`, and the superuser `admin`."""

    def __init__(self, *, has_issuer: bool = True) -> None:
        self.wall_ms = NOW_MS
        self.is_starting = False
        self.reported: list[tuple[str, ...]] = []
        users = {"ann": User("ann", make_credential("pencil", bytes(16), 4096), 5), "admin": User("admin", None, 6)}
        self.view = SecurityView(True, b"c" * 32, users, acls=(everything("admin"),), index=9)
        self.verifier = FakeVerifier(NOW_MS + TOKEN_MS)
        self.logins = Logins(
            lambda: self.view,
            lambda: self.wall_ms,
            lambda: 0.0,
            rules=[parse_rule("CN=*")],
            oauth=self.verifier if has_issuer else None,
            session_ms=SESSION_MS,
            observer=lambda outcome, _, *about: self.reported.append((outcome, *about)),
            starting=lambda: self.is_starting,
        )

    def change(self, **fields: object) -> None:
        self.view = msgspec.structs.replace(self.view, index=self.view.index + 1, **fields)

    def add_acls(self, *acls: Acl) -> None:
        self.change(acls=tuple(sorted({*self.view.acls, *acls})))
