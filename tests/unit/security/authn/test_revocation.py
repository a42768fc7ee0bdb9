"""Certificates and OAuth tokens from before their user's deletion, and the bounded record of deletions."""

from __future__ import annotations

import datetime
import ssl
from pathlib import Path

import pytest
from cryptography import x509

from flyq.metadata.commands.security_commands import AddRevocations, CreateUser, DeleteUser, SwitchSecurity
from flyq.metadata.controller import revocations
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import InvalidRequest
from flyq.model.feature_levels import REVOCATION_LEVEL
from flyq.model.security import SecurityView
from flyq.security.authn.oauth import VerifiedToken
from flyq.security.authn.revocation import TokenDates, certificate_revocation, oauth_revocation
from flyq.security.tls.certificates import create_authority, issue_client, renew
from tests.support.metadata.cluster import MetadataCluster

DELETED = datetime.datetime(2030, 5, 1, 12, 0, 0, 500_000, datetime.UTC)
DELETED_MS = int(DELETED.timestamp() * 1000)
MILLISECOND, DAY = datetime.timedelta(milliseconds=1), datetime.timedelta(days=1)
AUTHORITY = create_authority("c", DELETED - 100 * DAY)
VIEW = SecurityView(revocations={"shop": DELETED_MS})


@pytest.fixture
def reason(tmp_path: Path):
    """Judge a PEM certificate in the form that `getpeercert` returns."""

    def judge(pem: bytes, view: SecurityView = VIEW) -> str:
        (path := tmp_path / "certificate.pem").write_bytes(pem)
        return certificate_revocation(view, "shop", ssl._ssl._test_decode_cert(str(path)))

    return judge


def issued(time: datetime.datetime) -> bytes:
    return issue_client(AUTHORITY, "shop", time).certificate


def issued_without_date(time: datetime.datetime) -> bytes:
    """A certificate like those of other CAs and of FlyQ 0.6, backdated by a day."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flyq.security.tls.certificates.dated_serial_number", lambda _: x509.random_serial_number())
        return issued(time)


def test_flyqs_certificates_are_dated_to_the_millisecond(reason) -> None:
    assert "issue-client" in reason(issued(DELETED - MILLISECOND))
    assert "before user shop was deleted at 2030-05-01T12:00:00.500Z" in reason(issued(DELETED))
    assert not reason(issued(DELETED + 2 * MILLISECOND))
    assert not reason(issued(DELETED - 50 * DAY), SecurityView(revocations={"other": DELETED_MS}))


def test_other_certificates_are_dated_by_their_validity(reason) -> None:
    assert "If your CA backdates" in reason(issued_without_date(DELETED + DAY))
    assert not reason(issued_without_date(DELETED + DAY + 1000 * MILLISECOND))


@pytest.mark.parametrize("issue", [issued, issued_without_date])
def test_renewal_does_not_change_whether_a_certificate_is_revoked(reason, issue) -> None:
    later = DELETED + 30 * DAY
    assert reason(renew(AUTHORITY, renew(AUTHORITY, issue(DELETED - MILLISECOND), later), later))
    assert not reason(renew(AUTHORITY, issue(DELETED + 2 * DAY), later))


def test_renewal_corrects_a_date_in_the_future(reason) -> None:
    assert reason(renew(AUTHORITY, issued(DELETED + 90 * DAY), DELETED - DAY))


def test_oauth_tokens() -> None:
    assert "get a new one" in oauth_revocation(VIEW, "shop", DELETED_MS)
    assert "no iat claim" in oauth_revocation(VIEW, "shop", None)
    assert not oauth_revocation(VIEW, "shop", DELETED_MS + 1)
    assert not oauth_revocation(VIEW, "other", None)


def test_a_backdated_token_is_told_how_long_to_wait() -> None:
    assert "wait 291 s" in oauth_revocation(VIEW, "shop", DELETED_MS - 290_000)


def dated(seconds_after_deletion: int) -> VerifiedToken:
    return VerifiedToken("shop", True, "i", "s", 0, DELETED_MS + seconds_after_deletion * 1000, clock_skew_ms=30_000)


@pytest.mark.parametrize("ahead", [2, 29, 30, 600, 86_399, 86_400, 10**7])
@pytest.mark.parametrize("first_use_ms", [-1000, 0, 1000])
def test_a_token_that_is_dated_ahead_stays_revoked_after_its_date(ahead: int, first_use_ms: int) -> None:
    dates, token = TokenDates(), dated(ahead)
    assert not dates.revocation(SecurityView(), token, DELETED_MS + first_use_ms)
    for seconds in (1, ahead + 1):
        assert "used before its iat" in dates.revocation(VIEW, token, DELETED_MS + seconds * 1000)
    assert not dates.revocation(VIEW, dated(1), DELETED_MS + 1000)


@pytest.mark.parametrize(("ahead", "advice", "later"), [(5, "wait 25 s", 26), (600, "provider's clock", 86_400)])
def test_a_clock_that_is_ahead_does_not_block_a_name_forever(ahead: int, advice: str, later: int) -> None:
    assert advice in TokenDates().revocation(VIEW, dated(1 + ahead), DELETED_MS + 1000)
    assert not TokenDates().revocation(VIEW, dated(later + ahead), DELETED_MS + later * 1000)


def test_a_new_token_from_a_clock_that_is_slightly_ahead_logs_in() -> None:
    assert not TokenDates().revocation(VIEW, dated(2), DELETED_MS + 1950)
    assert TokenDates().revocation(VIEW, dated(0)._replace(issued_ms=DELETED_MS + 50), DELETED_MS)


def test_only_the_latest_tokens_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.security.authn.revocation.MAX_TOKENS_DATED_AHEAD", 2)
    dates, tokens = TokenDates(), [dated(1), dated(2), dated(3)]
    assert all(dates.revocation(VIEW, token, DELETED_MS) for token in tokens)
    assert [bool(dates.revocation(VIEW, token, DELETED_MS + 5000)) for token in tokens] == [False, True, True]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> MetadataCluster:
    monkeypatch.setattr(revocations, "MAX_REVOCATIONS", 4)
    return MetadataCluster()


def create_and_delete(cluster: MetadataCluster, name: str, time_ms: int) -> None:
    cluster.do(CreateUser(name, time_ms))
    cluster.do(DeleteUser(name, time_ms))


def test_a_full_record_revives_nothing_and_leaves_existing_users_alone(cluster: MetadataCluster) -> None:
    cluster.do(CreateUser("veteran", 0))
    create_and_delete(cluster, "shop", 5)
    cluster.do(CreateUser("shop", 6))
    for time_ms in range(10, 20):
        create_and_delete(cluster, f"job-{time_ms}", time_ms)
    view = cluster.image.security
    assert (view.revocations, view.forgotten_ms) == ({"shop": 5, "job-17": 17, "job-18": 18, "job-19": 19}, 16)
    cluster.do(CreateUser("job-10", 20))
    assert "no longer knows" not in oauth_revocation(cluster.image.security, "shop", 5)
    cluster.do(SwitchSecurity(True, bytes(32), 20, "job-11"))
    view = cluster.image.security
    assert oauth_revocation(view, "job-10", 10) and oauth_revocation(view, "job-11", 11)
    assert not oauth_revocation(view, "veteran", 1) and len(view.revocations) == 4
    assert decode_image(encode_image(cluster.image)) == cluster.image


def test_the_refusal_for_a_forgotten_deletion_claims_none(cluster: MetadataCluster) -> None:
    cluster.do(AddRevocations({}, 50))
    cluster.do(CreateUser("new", 60))
    assert "no longer knows whether user new was deleted" in oauth_revocation(cluster.image.security, "new", 50)


def test_neither_a_slow_clock_nor_an_old_backup_lowers_a_time(cluster: MetadataCluster) -> None:
    create_and_delete(cluster, "shop", 100)
    create_and_delete(cluster, "shop", 70)
    cluster.do(AddRevocations({}, 50))
    cluster.do(AddRevocations({"shop": 20, "forgotten": 30}, 10))
    view = cluster.image.security
    assert (view.revocations, view.forgotten_ms) == ({"shop": 100, "forgotten": 50}, 50)


@pytest.mark.parametrize(
    "command", [DeleteUser("shop", 5), CreateUser("other", 5, deleted_by_ms=5), AddRevocations({"shop": 5}, 0)]
)
def test_the_record_needs_its_feature_level(command) -> None:
    cluster = MetadataCluster.at_level(REVOCATION_LEVEL - 1)
    cluster.do(CreateUser("shop", 1))
    with pytest.raises(InvalidRequest, match="needs feature level 11"):
        cluster.do(command)
