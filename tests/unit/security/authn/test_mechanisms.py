"""OAUTHBEARER logins and their sessions, refused certificates, and the names of failed logins."""

from __future__ import annotations

import asyncio
from itertools import combinations

import msgspec
import pytest

from flyq.metadata.controller.security import super_users
from flyq.model.errors import AuthenticationFailed, BrokerBusy, NotReady
from flyq.model.messages.authenticate import MAX_LOGIN_MESSAGE, OAUTHBEARER
from flyq.model.request import Peer
from flyq.model.security import Acl, Credential, Operation, ResourceKind, Session, Token, User
from flyq.security.authn import mechanisms
from flyq.security.authn.attempts import ADDRESS_BURST, BURST
from flyq.security.authn.logins import RENEWAL_GRACE_MS
from flyq.security.authn.oauthbearer import parse_client_response
from flyq.security.authn.tokens import secret_hash, token_text
from flyq.security.authz.authorizer import is_superuser
from tests.support.security.logins import ISSUER, NOW_MS, SESSION_MS, TOKEN_MS, LoginRig, bearer_message, everything

HERE = "10.0.0.1:5000"
ORIGIN = f"issuer {ISSUER}, sub id-7"
API_TOKEN = token_text("ab" * 8, b"s" * 32)
CERTIFICATE = {
    "subject": ((("commonName", "ann"),),),
    "serialNumber": "07",
    "notBefore": "Jan  1 00:00:00 2020 GMT",
    "notAfter": "Jan  1 00:00:00 2030 GMT",
}
CERTIFICATE_ENDS_MS = 1_893_456_000_000


@pytest.fixture
def rig() -> LoginRig:
    return LoginRig()


async def log_in(rig: LoginRig, token: str, acting_as: str = "", peer: Peer | None = None) -> mechanisms.Step:
    exchange = mechanisms.begin(OAUTHBEARER, rig.logins, peer or Peer(HERE, is_confidential=True))
    return await exchange.step(bearer_message(token, acting_as), mechanisms.Context())


async def session_of(rig: LoginRig, token: str) -> Session:
    session = (await log_in(rig, token)).session
    assert session is not None and not rig.logins.end_reason(session)
    return session


@pytest.mark.parametrize(
    ("message", "acting_as"),
    [
        (b"n,,\x01auth=Bearer a.b-c_d\x01\x01", ""),
        (b"y,,\x01auth=bEARER  a.b-c_d\x01\x01", ""),
        (b"n,a=ann,\x01host=h\x01port=1\x01auth=Bearer a.b-c_d\x01logical_cluster=a=b c\x01empty=\x01\x01", "ann"),
        (b"n,a=a=2Cb=3D,\x01auth=Bearer a.b-c_d\x01\x01", "a,b="),
    ],
)
def test_valid_messages(message: bytes, acting_as: str) -> None:
    assert parse_client_response(message) == ("a.b-c_d", acting_as)


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\x01",
        b"SECRET",
        b"n,,\x01\x01",
        b"n,,\x01auth=Bearer SECRET\x01",
        b"n,,\x01auth=Bearer SECRET\x01\x01\n",
        b"n,,\x01auth=Bearer SECRET\n\x01\x01",
        b"n,,\x01auth=Bearer \x01\x01",
        b"n,,\x01auth=Basic SECRET\x01\x01",
        b"n,,\x01auth=Bearer SECRET\xff\x01\x01",
        b"n,,\x01auth=Bearer SECRET\x01auth=Bearer SECRET\x01\x01",
        b"n,a=,\x01auth=Bearer SECRET\x01\x01",
        b"n,a=a=b,\x01auth=Bearer SECRET\x01\x01",
        b"p=tls-unique,,\x01auth=Bearer SECRET\x01\x01",
    ],
)
def test_invalid_messages_are_not_repeated(message: bytes) -> None:
    with pytest.raises(AuthenticationFailed) as caught:
        parse_client_response(message)
    assert "SECRET" not in caught.value.message


@pytest.mark.parametrize(("has_issuer", "is_confidential"), [(True, True), (True, False), (False, True)])
async def test_oauth_needs_an_issuer_and_a_confidential_connection(has_issuer: bool, is_confidential: bool) -> None:
    rig, peer = LoginRig(has_issuer=has_issuer), Peer(HERE, is_confidential=is_confidential)
    is_usable = has_issuer and is_confidential
    assert bool(mechanisms.offered([OAUTHBEARER], rig.logins, peer)) == is_usable
    if not is_usable:
        with pytest.raises(AuthenticationFailed, match="only over TLS" if has_issuer else r"no \[oauth\] section"):
            await log_in(rig, "eyJ.ann.ok", peer=peer)
        assert peer.session is None


async def test_a_login_is_audited_with_the_issuer_and_subject(rig: LoginRig) -> None:
    peer = Peer(HERE, is_confidential=True)
    step = await log_in(rig, "eyJ.ann.ok", "ann", peer)
    assert (step.challenge, step.session, peer.principal) == (b"", peer.session, "User:ann")
    assert rig.reported == [("oauth", "ann", ORIGIN)]


@pytest.mark.parametrize(
    ("token", "acting_as", "name", "reason"),
    [
        ("eyJ.ann.expired", "", "an OAuth token", "the token expired"),
        ("eyJ.bob.ok", "", "bob", "user bob does not exist"),
        ("eyJ.admin.ok", "", "admin", "admin is a superuser"),
        ("eyJ.ann.ok", "admin", "ann", "authorization id"),
    ],
)
async def test_refusals_give_the_reason_and_lock_nobody_out(
    rig: LoginRig, token: str, acting_as: str, name: str, reason: str
) -> None:
    peer = Peer(HERE, is_confidential=True)
    for _ in range(ADDRESS_BURST + 1):
        with pytest.raises(AuthenticationFailed, match=reason):
            await log_in(rig, token, acting_as, peer)
    assert (peer.session, peer.login_delay) == (None, 0)
    ((outcome, who, detail),) = set(rig.reported)
    assert (outcome, who) == ("refused", name) and reason in detail and detail.endswith(ORIGIN) and token not in detail
    rig.logins.check_login_backoff(HERE, name)


async def test_a_message_has_a_size_limit(rig: LoginRig) -> None:
    with pytest.raises(AuthenticationFailed, match=f"at most {MAX_LOGIN_MESSAGE} bytes"):
        await log_in(rig, "eyJ.ann." + "x" * MAX_LOGIN_MESSAGE)


async def test_an_api_token_is_also_a_bearer_token(rig: LoginRig) -> None:
    rig.change(tokens={"ab" * 8: Token("ab" * 8, "User:admin", secret_hash(b"s" * 32))})
    assert (await session_of(rig, API_TOKEN)).credential is Credential.TOKEN
    with pytest.raises(AuthenticationFailed, match="authorization id"):
        await log_in(rig, API_TOKEN, "ann")


async def test_a_connection_keeps_its_user(rig: LoginRig) -> None:
    peer = Peer(HERE, is_confidential=True)
    await log_in(rig, "eyJ.ann.ok", peer=peer)
    with pytest.raises(AuthenticationFailed, match="already authenticated as User:ann"):
        await log_in(rig, "eyJ.admin.rule", peer=peer)
    assert peer.principal == "User:ann"


@pytest.mark.parametrize(("left_ms", "lifetime_ms"), [(TOKEN_MS, TOKEN_MS), (2 * SESSION_MS, SESSION_MS), (0, 1)])
async def test_the_reported_lifetime_is_the_earlier_end(rig: LoginRig, left_ms: int, lifetime_ms: int) -> None:
    rig.verifier.ends_ms = NOW_MS + left_ms
    assert (await log_in(rig, "eyJ.ann.ok")).lifetime_ms == lifetime_ms


async def test_an_expired_session_can_be_renewed_for_a_bounded_time(rig: LoginRig) -> None:
    logins, session = rig.logins, await session_of(rig, "eyJ.ann.ok")
    rig.wall_ms += TOKEN_MS
    assert logins.end_reason(session) and logins.needs_reauthentication(session) and logins.may_await_renewal(session)
    rig.wall_ms += RENEWAL_GRACE_MS
    assert not logins.may_await_renewal(session)
    rig.change(users={})
    assert not logins.needs_reauthentication(session)


async def test_a_session_ends_with_its_user_but_not_with_its_password(rig: LoginRig) -> None:
    session = await session_of(rig, "eyJ.ann.ok")
    rig.change(users={"ann": User("ann", None, created_ms=5, changed_index=20)})
    assert not rig.logins.end_reason(session)
    for users in ({}, {"ann": User("ann", None, created_ms=30)}):
        rig.change(users=users)
        assert rig.logins.end_reason(session)


@pytest.mark.parametrize("subject", ["ann", "*"])
async def test_only_a_rule_that_names_a_superuser_keeps_one_logged_in(rig: LoginRig, subject: str) -> None:
    copied, spelled = await session_of(rig, "eyJ.ann.ok"), await session_of(rig, "eyJ.ann.rule")
    rig.add_acls(everything(subject))
    assert rig.logins.end_reason(copied) == "the user has become a superuser"
    assert not rig.logins.end_reason(spelled) and await session_of(rig, "eyJ.ann.rule")


def test_logins_and_the_controller_agree_on_superusers(rig: LoginRig) -> None:
    rules = [
        Acl(principal, operation, kind, "*", allow=allow)
        for principal in ("User:ann", "User:*")
        for operation in (Operation.ALL, Operation.ALTER, Operation.READ)
        for kind in (ResourceKind.ALL, ResourceKind.CLUSTER, ResourceKind.TOPIC)
        for allow in (True, False)
    ]
    for acls in combinations(sorted(rules), 2):
        view = msgspec.structs.replace(rig.view, acls=acls, enabled=False)
        assert is_superuser(view, "User:ann") == ("User:ann" in super_users(view)), acls


async def test_a_starting_broker_refuses_only_invalid_tokens_finally(rig: LoginRig) -> None:
    rig.is_starting = True
    for token, error in (
        ("eyJ.bob.ok", NotReady),
        ("eyJ.admin.ok", NotReady),
        ("eyJ.ann.expired", AuthenticationFailed),
    ):
        with pytest.raises(error):
            await log_in(rig, token)
    assert len(rig.reported) == 1


async def test_waiting_logins_are_bounded_and_stop_no_other(rig: LoginRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.security.authn.logins.MAX_KEY_WAITERS", 1)
    monkeypatch.setattr("flyq.security.authn.logins.MAX_KEY_WAIT_MS", 600_000)
    waiting = asyncio.create_task(session_of(rig, "eyJ.ann.new-key"))
    await rig.verifier.is_waiting.wait()
    with pytest.raises(BrokerBusy):
        await log_in(rig, "eyJ.ann.new-key")
    assert await session_of(rig, "eyJ.ann.ok")
    rig.verifier.key_fetched.set()
    assert await waiting and rig.logins._key_waiters == 0


def test_a_certificate_that_expires_after_the_handshake_is_named(
    rig: LoginRig, caplog: pytest.LogCaptureFixture
) -> None:
    assert rig.logins.by_certificate(HERE, CERTIFICATE)
    rig.wall_ms = CERTIFICATE_ENDS_MS
    for _ in range(2):
        with pytest.raises(AuthenticationFailed, match="the client certificate has expired"):
            rig.logins.by_certificate(HERE, CERTIFICATE)
    assert rig.reported[1:] == [("refused", "ann", "the client certificate has expired")] * 2
    assert caplog.messages == [f"login from {HERE} (ann) refused: the client certificate has expired"]


async def test_credentials_from_before_a_deletion_stay_refused(rig: LoginRig) -> None:
    rig.change(revocations={"ann": NOW_MS - 5_000})
    with pytest.raises(AuthenticationFailed, match="the certificate is revoked"):
        rig.logins.by_certificate(HERE, CERTIFICATE)
    rig.verifier.issued_ms = NOW_MS - 10_000
    with pytest.raises(AuthenticationFailed, match="the token is revoked"):
        await log_in(rig, "eyJ.ann.ok")
    assert [report[:2] for report in rig.reported] == [("refused", "ann")] * 2
    rig.verifier.issued_ms = NOW_MS
    assert await session_of(rig, "eyJ.ann.ok")


async def test_a_token_that_is_dated_ahead_does_not_survive_a_deletion(rig: LoginRig) -> None:
    rig.verifier.issued_ms = NOW_MS + 10_000
    assert await session_of(rig, "eyJ.ann.ok")
    rig.change(revocations={"ann": NOW_MS + 5_000})
    rig.wall_ms += 20_000
    with pytest.raises(AuthenticationFailed, match="counts as revoked"):
        await log_in(rig, "eyJ.ann.ok")


async def test_a_session_ends_when_its_user_becomes_an_administrator_unless_a_rule_names_it(rig: LoginRig) -> None:
    copied = await session_of(rig, "eyJ.ann.ok")
    named = await session_of(rig, "eyJ.ann.rule")
    rig.add_acls(Acl("User:ann", Operation.ALTER, ResourceKind.USER, "*"))
    assert "administrator" in rig.logins.end_reason(copied) and not rig.logins.end_reason(named)
    with pytest.raises(AuthenticationFailed, match="ann may change users or ACLs"):
        await log_in(rig, "eyJ.ann.ok")


def test_a_cookie_from_a_clock_that_was_ahead_is_refused(rig: LoginRig) -> None:
    rig.wall_ms += 90 * 24 * 3_600_000
    cookie = rig.logins.cookie(rig.logins.by_password(HERE, "ann", rig.view.users["ann"].scram))
    assert rig.logins.by_cookie(cookie)
    rig.wall_ms = NOW_MS
    assert rig.logins.by_cookie(cookie) is None


async def test_the_expiry_of_each_credential_is_known(rig: LoginRig) -> None:
    logins, ann = rig.logins, rig.view.users["ann"]
    rig.change(tokens={"ab" * 8: Token("ab" * 8, "User:ann", secret_hash(b"s" * 32), expires_ms=NOW_MS + 7)})
    sessions = [
        logins.by_certificate(HERE, CERTIFICATE),
        logins.by_token(HERE, API_TOKEN),
        await session_of(rig, "eyJ.ann.ok"),
        logins.by_password(HERE, "ann", ann.scram),
    ]
    assert list(map(logins.credential_expires_ms, sessions)) == [CERTIFICATE_ENDS_MS, NOW_MS + 7, 0, 0]
    rig.change(users={"ann": User("ann", None, 5, 20, previous=ann, previous_expires_ms=NOW_MS + 9)})
    assert list(map(logins.credential_expires_ms, sessions[2:])) == [0, NOW_MS + 9]


@pytest.mark.parametrize(
    ("typed", "reported"),
    [
        ("nobody", "nobody"),
        (API_TOKEN, f"flyq_{'ab' * 8}_***"),
        ("eyJhbGciOiJub25lIn0.eyJzdWIiOiJhIn0.c2ln", "eyJ***"),
        ("eyJ" + "a" * 200 + ".eyJzdWIiOiJhIn0.c2ln", "***"),
        ("correct horse!", "***"),
    ],
)
def test_a_secret_in_the_place_of_the_user_name_is_masked(rig: LoginRig, typed: str, reported: str) -> None:
    for _ in range(BURST):
        rig.logins.failed(HERE, typed)
    with pytest.raises(BrokerBusy):
        rig.logins.check_login_backoff(HERE, typed)
    assert set(rig.reported) == {("refused", reported), ("paused", reported)}
