"""A connection's login is checked again whenever the result could differ, and only then."""

from __future__ import annotations

import pytest

from flyq.net.remembered_login import RememberedLogin

ANN, BOB = object(), object()
"""Stand-ins for sessions."""


class Policy:
    def __init__(self):
        self.version = 1
        self.now_ms = 1_000
        self.ends_ms = 0
        self.is_login_required = False
        self.ended = set()
        self.lookups = 0

    def requires_login(self):
        return self.is_login_required

    def end_reason(self, session):
        assert session is not None
        self.lookups += 1
        return "ended" if session in self.ended or 0 < self.ends_ms <= self.now_ms else ""

    def expires_ms(self, session):
        assert session is not None
        return self.ends_ms

    def wall_ms(self):
        return self.now_ms


@pytest.fixture
def policy():
    return Policy()


@pytest.fixture
def login(policy):
    return RememberedLogin(policy, lambda: policy.version)


@pytest.mark.parametrize("ends_ms", [0, 2_000])
def test_a_valid_session_is_looked_up_once(policy, login, ends_ms):
    policy.ends_ms = ends_ms
    assert [login.is_valid(ANN) for _ in range(3)] == [True] * 3
    assert policy.lookups == 1


def test_a_session_ends_with_its_credential(policy, login):
    assert login.is_valid(ANN)
    policy.ended.add(ANN)
    policy.version += 1
    assert [login.is_valid(ANN) for _ in range(2)] == [False] * 2


def test_a_session_expires_although_the_metadata_is_the_same(policy, login):
    policy.ends_ms = 2_000
    assert login.is_valid(ANN)
    policy.now_ms = 1_999
    assert login.is_valid(ANN)
    policy.now_ms = 2_000
    assert not login.is_valid(ANN)


def test_the_result_for_one_session_does_not_hold_for_the_next(policy, login):
    policy.is_login_required = True
    policy.ended.add(BOB)
    assert login.is_valid(ANN)
    assert not login.is_valid(BOB)
    assert not login.is_valid(None)


def test_a_client_without_a_session_is_served_until_logins_are_required(policy, login):
    assert login.is_valid(None)
    policy.is_login_required = True
    policy.version += 1
    assert not login.is_valid(None)
