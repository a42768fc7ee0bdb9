"""Authentication, the lifetime of logins, and delays after failed attempts."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from flyq.model.errors import AuthenticationFailed, BrokerBusy, NotReady
from flyq.model.limits import MAX_USER_NAME
from flyq.model.messages.authenticate import AuthenticateRequest
from flyq.model.request import Peer
from flyq.model.security import (
    ANONYMOUS,
    NO_SECURITY,
    Acl,
    Credential,
    Operation,
    ResourceKind,
    SecurityView,
    Session,
    Token,
    User,
)
from flyq.security.authn.attempts import ADDRESS_BURST, BURST, INTERVAL, MAX_ENTRIES, LoginBackoff, source_network
from flyq.security.authn.logins import COOKIE_SECONDS, RENEWAL_GRACE_MS, Logins
from flyq.security.authn.principal_rules import parse_rule
from flyq.security.authn.scram import make_credential
from flyq.security.authn.tokens import secret_hash, token_text

SECRET = b"s" * 32
TOKEN = token_text("ab" * 8, SECRET)
HERE = "10.0.0.1:5000"
CERTIFICATE = {"subject": ((("commonName", "anna"),),), "notAfter": "Jan  1 00:00:00 2030 GMT"}


class Cluster:
    """What a cluster holds, and two clocks."""

    def __init__(self) -> None:
        self.wall_ms = 1_700_000_000_000
        self.now = 100.0
        self.reported: list[tuple[str, str]] = []
        anna = User("anna", make_credential("pencil", b"salt" * 4, 4096), created_ms=5, changed_index=7)
        token = Token("ab" * 8, "User:anna", secret_hash(SECRET), (Operation.READ,))
        everything = Acl("User:anna", Operation.ALL, ResourceKind.ALL, "*")
        self.view = SecurityView(True, b"c" * 32, {"anna": anna}, {token.token_id: token}, (everything,), index=9)
        self.logins = Logins(
            lambda: self.view,
            lambda: self.wall_ms,
            lambda: self.now,
            rules=[parse_rule("CN=*")],
            session_ms=1000,
            observer=lambda outcome, _, name: self.reported.append((outcome, name)),
        )

    def enter(self) -> Session:
        """By the password that anna has now."""
        return self.logins.by_password(HERE, "anna", self.view.users["anna"].scram)

    def change(self, **fields: object) -> None:
        self.view = msgspec.structs.replace(self.view, index=self.view.index + 1, **fields)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def sessions(cluster: Cluster) -> dict[Credential, Session]:
    certified = cluster.logins.by_certificate(HERE, CERTIFICATE)
    assert certified is not None
    found = (cluster.enter(), cluster.logins.by_token(HERE, TOKEN), certified)
    assert {session.principal for session in found} == {"User:anna"}
    assert not any(map(cluster.logins.end_reason, found))
    return {session.credential: session for session in found}


def end_reason(cluster: Cluster, of: dict[Credential, Session]) -> set[str]:
    return {credential.value for credential, session in of.items() if cluster.logins.end_reason(session)}


def test_a_login_lasts_as_long_as_its_credential(cluster: Cluster) -> None:
    open_ones = sessions(cluster)
    anna = cluster.view.users["anna"]
    cluster.change(users={"anna": msgspec.structs.replace(anna, changed_index=10)})
    assert end_reason(cluster, open_ones) == {"password"}
    cluster.change(users={"anna": msgspec.structs.replace(anna, created_ms=6)})  # another one of this name
    assert end_reason(cluster, open_ones) == {"certificate"}
    cluster.change(users={}, tokens={})
    assert end_reason(cluster, open_ones) == {"password", "certificate", "token"}


def test_a_login_ends_with_its_time(cluster: Cluster) -> None:
    open_ones = sessions(cluster)
    cluster.wall_ms += 1000
    assert end_reason(cluster, open_ones) == {"password"}
    cluster.wall_ms = 1_900_000_000_000
    assert end_reason(cluster, open_ones) == {"password", "certificate"}


def test_only_a_password_session_whose_time_is_over_is_renewed(cluster: Cluster) -> None:
    password, _, certificate = sessions(cluster).values()
    cluster.wall_ms = password.ends_ms - 1
    assert not cluster.logins.needs_reauthentication(password)
    cluster.wall_ms += 1
    assert cluster.logins.needs_reauthentication(password)
    assert not cluster.logins.needs_reauthentication(msgspec.structs.replace(password, ends_ms=0))
    assert cluster.logins.end_reason(password) == "the session has expired"
    cluster.wall_ms = certificate.ends_ms
    assert not cluster.logins.needs_reauthentication(certificate)
    assert "certificate" in cluster.logins.end_reason(certificate)


@pytest.mark.parametrize(
    ("credential", "late_ms", "may_wait"),
    [
        (Credential.PASSWORD, RENEWAL_GRACE_MS, True),
        (Credential.OAUTH, RENEWAL_GRACE_MS - 1, True),
        (Credential.OAUTH, RENEWAL_GRACE_MS, False),
    ],
)
def test_only_an_oauth_session_has_a_limit_for_its_renewal(
    cluster: Cluster, credential: Credential, late_ms: int, may_wait: bool
) -> None:
    session = Session("User:anna", credential, "anna", ends_ms=cluster.wall_ms - late_ms)
    assert cluster.logins.may_await_renewal(session) == may_wait


@pytest.mark.parametrize("change", [{"hash": secret_hash(b"x" * 32)}, {"expires_ms": 1}], ids=["secret", "expiry"])
def test_a_session_ends_if_its_token_is_replaced_or_expires_earlier(cluster: Cluster, change: dict) -> None:
    open_ones = sessions(cluster)
    token = cluster.view.tokens["ab" * 8]
    cluster.change(tokens={token.token_id: msgspec.structs.replace(token, **change)})
    assert end_reason(cluster, open_ones) == {"token"}


@pytest.mark.parametrize(
    ("credential", "proof", "remaining_ms", "reason"),
    [
        (Credential.PASSWORD, 7, 1, ""),
        (Credential.PASSWORD, 7, 0, "the previous password has expired"),
        (Credential.PASSWORD, 6, 1, "the credential was changed"),
        (Credential.CERTIFICATE, 7, 1, "the credential was changed"),
    ],
)
def test_a_rotation_keeps_only_the_sessions_of_the_previous_password(
    cluster: Cluster, credential: Credential, proof: int, remaining_ms: int, reason: str
) -> None:
    anna = cluster.view.users["anna"]
    expires_ms = cluster.wall_ms + remaining_ms
    rotated = msgspec.structs.replace(anna, changed_index=10, previous=anna, previous_expires_ms=expires_ms)
    cluster.change(users={"anna": rotated})
    assert cluster.logins.end_reason(Session("User:anna", credential, "anna", proof)) == reason


def test_a_login_s_expiry_is_known_in_advance(cluster: Cluster) -> None:
    expiries = {kind.value: cluster.logins.expires_ms(session) for kind, session in sessions(cluster).items()}
    assert expiries == {"password": cluster.wall_ms + 1000, "certificate": 1_893_456_000_000, "token": 0}


def test_reducing_a_tokens_scopes_ends_its_sessions(cluster: Cluster) -> None:
    open_ones = sessions(cluster)
    token = cluster.view.tokens["ab" * 8]
    cluster.change(tokens={token.token_id: msgspec.structs.replace(token, scopes=(Operation.DESCRIBE,))})
    assert end_reason(cluster, open_ones) == {"token"}


def test_a_certificate_of_an_unknown_user_gives_no_login(cluster: Cluster) -> None:
    assert cluster.logins.by_certificate(HERE, None) is None
    assert cluster.logins.by_certificate(HERE, {**CERTIFICATE, "subject": ((("commonName", "bob"),),)}) is None


def test_a_cookie_stands_for_a_login_and_cannot_be_made_up(cluster: Cluster) -> None:
    logins = cluster.logins
    for session in (cluster.enter(), logins.by_token(HERE, TOKEN)):
        cookie = logins.cookie(session)
        found = logins.by_cookie(cookie)
        assert found is not None
        assert (found.principal, found.scopes, found.proof) == (session.principal, session.scopes, session.proof)
        kind, name, ends, seal = cookie.split(":")
        later = f"{kind}:{name}:{int(ends) + 1}:{seal}"
        for false in (
            later,
            cookie[:-1],
            f"token:{name}:{ends}:{seal}x",
            "",
            "a:b",
            ":::",
            "password:anna:x:é",
            "ü" * 50,
        ):
            assert logins.by_cookie(false) is None, false
        cluster.wall_ms += COOKIE_SECONDS * 1000
        assert logins.by_cookie(cookie) is None
    cookie = logins.cookie(cluster.enter())
    cluster.change(users={"anna": msgspec.structs.replace(cluster.view.users["anna"], changed_index=10)})
    assert logins.by_cookie(cookie) is None


def test_no_cookie_is_good_without_a_secret(cluster: Cluster) -> None:
    cluster.change(secret=b"")
    assert cluster.logins.by_cookie(cluster.logins.cookie(cluster.enter())) is None


def test_anonymous_clients_must_log_in_unless_acls_cover_them(cluster: Cluster) -> None:
    assert cluster.logins.requires_login()
    cluster.change(acls=(*cluster.view.acls, Acl(ANONYMOUS, Operation.READ, ResourceKind.TOPIC, "news")))
    assert not cluster.logins.requires_login()
    cluster.change(enabled=False, acls=())
    assert not cluster.logins.requires_login()


def test_access_to_cluster_status(cluster: Cluster) -> None:
    logins = cluster.logins
    assert logins.can_describe_cluster(cluster.enter())
    assert not logins.can_describe_cluster(None)
    reading = logins.by_token(HERE, TOKEN)  # reading includes to describe
    assert logins.can_describe_cluster(reading)
    assert not logins.can_describe_cluster(msgspec.structs.replace(reading, scopes=(Operation.CREATE,)))
    cluster.change(acls=(Acl("User:anna", Operation.READ, ResourceKind.TOPIC, "*"),))
    assert not logins.can_describe_cluster(cluster.enter())


def test_a_starting_broker_does_not_treat_unloaded_acls_as_none(cluster: Cluster) -> None:
    """Before the metadata is loaded, metrics and reasons must stay private, and valid tokens not be called invalid."""
    known, cluster.view = cluster.view, NO_SECURITY
    starting = True
    logins = [
        Logins(
            lambda: cluster.view,
            lambda: cluster.wall_ms,
            lambda: 0.0,
            starting=lambda: starting,
            hide_metrics_while_starting=hide_metrics_while_starting,
        )
        for hide_metrics_while_starting in (True, False)
    ]
    assert [one.can_describe_cluster(None) for one in logins] == [False, True]
    with pytest.raises(NotReady, match="cannot verify the token yet"):
        logins[0].by_token(HERE, TOKEN)
    cluster.view = known
    assert logins[0].can_describe_cluster(logins[0].by_token(HERE, TOKEN))
    starting, cluster.view = False, NO_SECURITY
    assert logins[0].can_describe_cluster(None)


def test_failures_delay_logins_from_their_source(cluster: Cluster) -> None:
    logins = cluster.logins
    for _ in range(BURST):
        logins.failed(HERE, "anna")
    with pytest.raises(BrokerBusy, match="too many failed logins"):
        logins.check_login_backoff("10.0.0.1:6000", "anna")
    logins.check_login_backoff("10.0.0.2:5000", "anna")
    logins.check_login_backoff(HERE, "bob")
    cluster.now += INTERVAL
    logins.check_login_backoff(HERE, "anna")
    cluster.enter()
    logins.failed(HERE, "anna")
    logins.check_login_backoff(HERE, "anna")
    assert cluster.reported[0] == ("refused", "anna") and ("paused", "anna") in cluster.reported


def test_an_invalid_token_locks_out_no_user(cluster: Cluster) -> None:
    """A program that goes on with an old one shares its address with others."""
    for _ in range(100):
        with pytest.raises(AuthenticationFailed):
            cluster.logins.by_token(HERE, token_text("ab" * 8, b"x" * 32))
    assert cluster.logins.by_token(HERE, TOKEN)
    cluster.logins.check_login_backoff(HERE, "anna")


def test_pauses_grow_to_a_bound_and_are_forgotten() -> None:
    attempts, now = LoginBackoff(), 0.0
    waits = []
    for _ in range(20):
        attempts.failed(HERE, "anna", now)
        waits.append(attempts.wait(HERE, "anna", now))
        now += waits[-1]
    assert waits[: BURST - 1] == [0.0] * (BURST - 1)
    assert waits == sorted(waits) and waits[-1] == INTERVAL
    attempts.failed(HERE, "anna", now + 1000)
    assert attempts.wait(HERE, "anna", now + 1000) == 0
    for _ in range(2 * ADDRESS_BURST):
        attempts.failed("10.0.0.9:1", "a program", 0.0)
    assert attempts.wait("10.0.0.9:1", "somebody", 0.0) == 0
    for number in range(ADDRESS_BURST):
        attempts.failed("10.0.0.9:1", f"user-{number}", 0.0)
    assert attempts.wait("10.0.0.9:1", "somebody", 0.0) > 0


def test_a_client_that_repeats_an_old_password_never_pauses_logins() -> None:
    attempts, now = LoginBackoff(), 0.0
    for _ in range(100):
        attempts.failed(HERE, "anna", now)
        assert attempts.wait(HERE, "anna", now) == 0
        now += attempts.penalty(HERE, "anna", now) + 0.1


def test_a_released_client_that_restarts_every_second_never_pauses_logins() -> None:
    attempts, now = LoginBackoff(), 0.0
    for _ in range(100):
        attempts.failed(HERE, "anna", now)
        delay = attempts.penalty(HERE, "anna", now, AuthenticateRequest().max_delay_ms / 1000)
        assert attempts.wait(HERE, "anna", now) == 0 and delay < 10  # its default timeout
        now += delay + 1


def test_a_released_client_that_times_out_early_gets_the_error_in_the_end() -> None:
    attempts, delays = LoginBackoff(), []
    for now in range(BURST):
        attempts.failed(HERE, "anna", now)
        delays.append(attempts.penalty(HERE, "anna", now, 9.5))
    assert delays == [0, 0, 9.5, 9.5, 0]


def test_users_behind_a_proxy_cannot_be_locked_out() -> None:
    """All clients share its address, so occasional failures of one must not lock out the others."""
    attempts = LoginBackoff()
    attempts.succeeded("10.0.0.9:1", "anna")
    for number in range(2 * ADDRESS_BURST):
        attempts.failed("10.0.0.9:1", f"user-{number}", 0.0)
    assert attempts.wait("10.0.0.9:2", "somebody", 0.0) > 0
    assert attempts.wait("10.0.0.9:2", "anna", 0.0) == 0
    for _ in range(BURST):
        attempts.failed("10.0.0.9:1", "anna", 0.0)
    assert attempts.wait("10.0.0.9:2", "anna", 0.0) > 0  # her own password is no easier to guess


def test_an_empty_user_name_does_not_pause_other_users() -> None:
    attempts = LoginBackoff()
    for _ in range(BURST):
        attempts.failed("10.0.0.1:1", "", 0.0)
    assert attempts.wait("10.0.0.1:1", "", 0.0) == INTERVAL
    assert attempts.wait("10.0.0.1:1", "ann", 0.0) == 0


@pytest.mark.slow
def test_failures_take_a_bounded_amount_of_memory() -> None:
    attempts = LoginBackoff()
    for number in range(MAX_ENTRIES):
        attempts.failed(f"host-{number}:1", "anna", 0.0)
        attempts.succeeded(f"host-{number}:1", "bob")
    attempts.succeeded("another:1", "bob")
    assert len(attempts._failures) == len(attempts._logged_in) == MAX_ENTRIES


def test_impossible_names_are_not_stored_in_full(cluster: Cluster) -> None:
    """Unauthenticated clients choose them, and ten thousand of 4,000 characters use a lot of memory."""
    for _ in range(BURST):
        cluster.logins.failed(HERE, "\U0001f600" * 4_000)
    with pytest.raises(BrokerBusy):
        cluster.logins.check_login_backoff(HERE, "\U0001f600" * 4_000)
    names = [name for _, name in (*cluster.logins._attempts._failures, *cluster.reported) if name]
    assert max(map(len, names)) == MAX_USER_NAME + 1


@pytest.mark.parametrize(
    ("remote", "place"),
    [
        ("10.0.0.1:5", "10.0.0.1"),
        ("[2001:db8:1:2:3::4]:5", "2001:db8:1:2::/64"),
        ("[2001:db8:1:2:9::1]:6", "2001:db8:1:2::/64"),
        ("", ""),
        ("unix", ""),
        ("[::ffff:10.0.0.1]:5", "10.0.0.1"),
    ],
)
def test_source_networks(remote: str, place: str) -> None:
    assert source_network(remote) == place


async def test_the_password_of_a_client_that_has_left_is_not_hashed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.host.concurrency.client_queue.MIN_DROP_WAIT_MS", 0)
    cluster, peers = Cluster(), [Peer(HERE) for _ in range(3)]
    async with cluster.logins._password_checks.turn(None):
        logins = [asyncio.create_task(cluster.logins.by_plain_password(peer, "anna", "pencil")) for peer in peers]
        await asyncio.sleep(0)
        peers[1].closed = True
    outcomes = await asyncio.gather(*logins, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [Session, BrokerBusy, Session]
    assert cluster.reported == [("ok", "anna")] * 2


async def test_a_right_password_is_hashed_once_and_only_while_it_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, hashed = Cluster(), []
    logins, check = cluster.logins, cluster.logins.check_password
    monkeypatch.setattr(logins, "check_password", lambda *given: hashed.append(given) or check(*given))
    for _ in range(3):
        assert (await logins.by_plain_password(Peer(HERE), "anna", "pencil")).principal == "User:anna"
    assert len(hashed) == 1
    for name, password in (("anna", "pen"), ("bob", "pencil")):
        with pytest.raises(AuthenticationFailed):
            await logins.by_plain_password(Peer(HERE), name, password)
    cluster.change(users={"anna": User("anna", make_credential("crayon", b"salt" * 4, 4096), changed_index=8)})
    with pytest.raises(AuthenticationFailed):
        await logins.by_plain_password(Peer(HERE), "anna", "pencil")
