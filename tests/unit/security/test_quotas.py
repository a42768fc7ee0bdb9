"""Quotas per user and address, and the resulting throttle times."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from flyq.model.errors import QuotaExceeded
from flyq.model.security import ANONYMOUS, Quota
from flyq.model.token_bucket import MAX_WAIT_SECONDS, TokenBucket
from flyq.protocol.request import Peer
from flyq.security.quotas import GROUP_IDLE_SECONDS, HOUR, Quotas

BATCH = Peer(remote="10.1.2.3:5000", principal="User:batch")


def make_quotas(limits: Mapping[str, Mapping[str, int]]) -> tuple[Quotas, list[tuple[str, float]]]:
    reported: list[tuple[str, float]] = []
    quotas = Quotas(lambda limit, seconds: reported.append((limit, seconds)))
    quotas.use({subject: Quota(subject, limits) for subject, limits in limits.items()})
    return quotas, reported


def test_a_bucket_holds_its_rate_for_any_request_size() -> None:
    for portion in (1, 7, 250, 4000):
        bucket, now, passed = TokenBucket(100, 100, 0.0), 0.0, 0
        while now < 1000:
            now += bucket.wait(now)
            bucket.take(portion, now)
            passed += portion
        assert 100 * 1000 <= passed <= 100 * 1000 + 100 + 2 * portion


def test_a_zero_rate_bucket_admits_nothing() -> None:
    bucket = TokenBucket(0, 0, 0.0)
    assert bucket.wait(0.0) == bucket.wait(1e9) == MAX_WAIT_SECONDS
    assert not bucket.has(1, 1e9)


def test_a_clock_that_stands_still_fills_nothing() -> None:
    bucket = TokenBucket(10, 10, 5.0)
    bucket.take(30, 5.0)
    assert bucket.wait(5.0) == bucket.wait(4.0) == 2.0


def test_an_overdraft_waits_until_the_average_rate_is_met() -> None:
    quotas, reported = make_quotas({"User:batch": {"bytes_in_per_second": 1000}})
    client_quota = quotas.client_quota(BATCH)
    client_quota.received(1000, 0.0)
    assert client_quota.wait(0.0) == 0
    client_quota.received(3000, 0.0)
    assert client_quota.wait(0.0) == 3
    assert client_quota.wait(2.0) == 1
    assert client_quota.wait(3.0) == 0
    assert reported == [("bytes_in_per_second", 3)]


def test_connections_of_a_user_share_one_account() -> None:
    quotas, _ = make_quotas({"User:*": {"bytes_out_per_second": 100}})
    other = Peer(remote="10.9.9.9:1", principal="User:batch")
    quotas.client_quota(BATCH).sent(300, 0.0)
    assert quotas.client_quota(other).wait(0.0) == 2
    assert quotas.client_quota(Peer(remote="10.1.2.3:1", principal="User:shop")).wait(0.0) == 0
    assert quotas.client_quota(Peer(remote="10.1.2.3:1", principal=ANONYMOUS)).wait(0.0) == 0


def test_a_login_makes_another_account_count() -> None:
    quotas, _ = make_quotas({"User:batch": {"requests_per_second": 1}})
    peer = Peer(remote="10.1.2.3:5000")
    client_quota = quotas.client_quota(peer)
    client_quota.received(10, 0.0)
    client_quota.received(10, 0.0)
    assert client_quota.wait(0.0) == 0
    peer.principal = "User:batch"
    client_quota.received(10, 0.0)
    client_quota.received(10, 0.0)
    assert client_quota.wait(0.0) == 1


@pytest.mark.parametrize(
    ("remote", "wait"), [("10.1.2.3:1", 9), ("10.2.0.1:1", 4), ("192.0.2.1:1", 1), ("[2001:db8::7]:1", 1), ("?", 1)]
)
def test_the_smallest_network_counts(remote: str, wait: float) -> None:
    limits = {"10.0.0.0/8": 20, "10.1.2.3": 10, "*": 50}
    quotas, _ = make_quotas({f"address:{at}": {"requests_per_second": limit} for at, limit in limits.items()})
    client_quota = quotas.client_quota(Peer(remote=remote))
    for _ in range(100):
        client_quota.received(1, 0.0)
    assert client_quota.wait(0.0) == wait


def test_a_quota_that_changes_takes_effect_at_once_and_others_go_on() -> None:
    quotas, _ = make_quotas({"User:batch": {"requests_per_second": 1}, "address:*": {"bytes_in_per_second": 10}})
    client_quota = quotas.client_quota(BATCH)
    client_quota.received(40, 0.0)
    client_quota.received(0, 0.0)
    assert client_quota.wait(0.0) == 3
    quotas.use({"address:*": Quota("address:*", {"bytes_in_per_second": 10})})
    assert client_quota.wait(0.0) == 3, "the debt of the address is as it was"
    quotas.use({"address:*": Quota("address:*", {"bytes_in_per_second": 20})})
    assert client_quota.wait(0.0) == 0
    quotas.use({})
    assert not quotas.any_configured


def test_count_quotas_refuse_the_excess() -> None:
    quotas, _ = make_quotas({"User:batch": {"partitions": 10}})
    quotas.check(BATCH, "partitions", 10, 0.0)
    quotas.charge(BATCH, "partitions", 8, 0.0)
    with pytest.raises(QuotaExceeded, match="User:batch is limited to 10 new partitions per hour"):
        quotas.check(BATCH, "partitions", 3, 0.0)
    quotas.check(BATCH, "partitions", 2, 0.0)
    quotas.check(BATCH, "partitions", 3, HOUR / 10)
    quotas.check(BATCH, "producer_ids", 1000, 0.0)


def test_groups_count_while_their_members_are_active() -> None:
    quotas, _ = make_quotas({"User:batch": {"groups": 2}})
    quotas.track_group(BATCH, b"a", 0.0)
    quotas.track_group(BATCH, b"b", 0.0)
    quotas.track_group(BATCH, b"b", GROUP_IDLE_SECONDS)
    quotas.track_group(BATCH, b"c", GROUP_IDLE_SECONDS + 1)
    with pytest.raises(QuotaExceeded, match="2 consumer groups"):
        quotas.track_group(BATCH, b"a", GROUP_IDLE_SECONDS + 1)


def test_connections_are_counted_by_user_and_by_address() -> None:
    peers = [BATCH, Peer(remote="10.1.2.3:7", principal="User:shop"), Peer(remote="10.5.5.5:7", principal="User:batch")]
    by_user, _ = make_quotas({"User:batch": {"connections": 1}})
    by_address, _ = make_quotas({"address:10.1.0.0/16": {"connections": 1}})
    for quotas in (by_user, by_address):
        quotas.check_connections(BATCH, lambda: peers[:1], 0.0)
        with pytest.raises(QuotaExceeded, match="1 connections"):
            quotas.check_connections(BATCH, lambda: peers, 0.0)
    by_user.check_connections(peers[1], lambda: peers, 0.0)


def test_accounts_have_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.security.quotas.MAX_ACCOUNTS", 3)
    found, _ = make_quotas({"address:*": {"requests_per_second": 1}})
    for last in range(10):
        found.client_quota(Peer(remote=f"10.0.0.{last}:1")).received(1, 0.0)
    assert len(found._accounts) == 3


def test_each_rate_comes_from_the_most_specific_subject() -> None:
    order = ["User:a/client:x", "User:a/client:*", "User:a", "default/client:x", "default/client:*", "User:*"]
    order += ["default", "client:x", "client:*"]
    for first in range(len(order)):
        limits = {subject: {"bytes_in_per_second": 1 + n} for n, subject in enumerate(order) if n >= first}
        quotas, _ = make_quotas(limits | {"client:*": limits["client:*"] | {"bytes_out_per_second": 10}})
        client_quota = quotas.client_quota(Peer(principal="User:a", client_id="x"))
        client_quota.sent(30, 0.0)
        assert client_quota.wait(0.0) == 2
        client_quota.received(10 * (1 + first), 0.0)
        assert client_quota.wait(0.0) == 9, order[first]


@pytest.mark.parametrize(
    ("subject", "shared"),
    [("default", [1, 0]), ("client:*", [0, 1]), ("client:x\\x20y", [0, 1]), ("default/client:*", [0, 0])],
)
def test_which_clients_share_a_rate(subject: str, shared: list[int]) -> None:
    quotas, _ = make_quotas({subject: {"bytes_in_per_second": 10}})
    peer = Peer()
    client_quota = quotas.client_quota(peer)
    assert client_quota.wait(0.0) == 0
    peer.client_id = "x y"  # known only after the first request
    client_quota.received(20, 0.0)
    assert client_quota.wait(0.0) == 1
    others = Peer(client_id="z"), Peer(principal="User:b", client_id="x y")
    assert [quotas.client_quota(other).wait(0.0) for other in others] == shared
