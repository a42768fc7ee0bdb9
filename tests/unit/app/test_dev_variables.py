"""The variables that `flyq dev` applies."""

import errno
import socket
from unittest import mock

import pytest

from flyq.app.dev_variables import usable_variables

USABLE = {"FLYQ_LOG__RETENTION_MS": "90d", "FLYQ_LISTEN__PORT": "7000"}
EXPOSED = {"FLYQ_LISTEN__HOST": "0.0.0.0", "FLYQ_LISTEN__INSECURE": "true"}


@pytest.fixture(autouse=True)
def bind():
    with mock.patch.object(socket.socket, "bind") as bind:
        yield bind


def select(variables):
    warnings = []
    return usable_variables(variables, {}, warnings.append), warnings


@pytest.mark.parametrize(
    "unusable",
    [
        {"FLYQ_PRODUCER__LINGER_MS": "5"},
        {"FLYQ_CLIENT__TIMEOUT_MS": "soon"},
        {"FLYQ_LISTEN__HOST": EXPOSED["FLYQ_LISTEN__HOST"]},
        {"FLYQ_LISTEN__CERTIFICATE": "absent.pem", "FLYQ_LISTEN__KEY": "absent.key"},
        {"FLYQ_BROKER__FIRST_USER": "absent"},
        {"FLYQ_LISTENERS__OTHER__PORT": "7000"},
    ],
    ids=" ".join,
)
def test_only_the_unusable_ones_are_ignored(unusable):
    usable, warnings = select(USABLE | unusable)
    assert usable == USABLE
    assert [warning.partition(":")[0] for warning in warnings] == [f"ignoring {name}" for name in unusable]


def test_another_host_applies_only_if_all_variables_do():
    assert select(EXPOSED) == (EXPOSED, [])
    usable, warnings = select(EXPOSED | {"FLYQ_BROKER__FIRST_USR": "admin", "FLYQ_LISTEN__ADVERTISE": "broker:1"})
    assert usable == {"FLYQ_LISTEN__INSECURE": "true"}
    assert "ignoring FLYQ_LISTEN__HOST: flyq dev stays on loopback" in warnings[-1]


def test_a_host_name_that_cannot_be_encoded():
    usable, [warning] = select(EXPOSED | {"FLYQ_LISTEN__HOST": "broker..example"})
    assert "FLYQ_LISTEN__HOST" not in usable and "cannot listen on broker..example" in warning


def test_the_address_of_another_machine(bind):
    bind.side_effect = OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
    usable, [warning] = select(EXPOSED)
    assert "FLYQ_LISTEN__HOST" not in usable and "Cannot assign requested address" in warning
