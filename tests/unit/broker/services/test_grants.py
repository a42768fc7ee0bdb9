"""A remembered grant covers only what was granted, and only until the metadata changes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flyq.broker.services.policies import grants as grants_module
from flyq.broker.services.policies.grants import Grants
from flyq.metadata.image.image import MetadataImage
from flyq.model.messages.core import FetchResult
from flyq.model.request import Peer
from flyq.model.security import NO_SECURITY, Operation, SecurityView
from flyq.security.authz.permissions import PRODUCE, on_cluster, per_partition

ANN = Peer(principal="User:ann")
ENFORCED = SecurityView(enabled=True, index=1)


def write(*topic_ids, transactional_id=None):
    partitions = [SimpleNamespace(topic_id=topic_id) for topic_id in topic_ids]
    return SimpleNamespace(partitions=partitions, transactional_id=transactional_id)


@pytest.fixture
def metadata():
    return SimpleNamespace(image=MetadataImage("c", security=ENFORCED))


@pytest.fixture
def grants(metadata):
    return Grants(lambda: metadata.image)


def test_a_request_is_covered_if_each_of_its_topics_was_granted(grants):
    assert not grants.cover("produce", ANN, write(1))
    grants.remember("produce", PRODUCE, ANN, write(1))
    grants.remember("produce", PRODUCE, ANN, write(2))
    assert grants.cover("produce", ANN, write(2, 1))
    assert not grants.cover("produce", ANN, write(1, 3))


def test_a_grant_is_for_one_principal_operation_and_set_of_scopes(grants):
    grants.remember("produce", PRODUCE, ANN, write(1))
    assert not grants.cover("produce", Peer(principal="User:bob"), write(1))
    assert not grants.cover("produce", Peer(principal=ANN.principal, scopes=(Operation.READ,)), write(1))
    assert not grants.cover("fetch", ANN, write(1))


@pytest.mark.parametrize(("granted", "other"), [(None, b"billing"), (b"billing", b"payroll"), (b"billing", None)])
def test_a_grant_is_for_one_transactional_id(grants, granted, other):
    grants.remember("produce", PRODUCE, ANN, write(1, transactional_id=granted))
    assert grants.cover("produce", ANN, write(1, transactional_id=granted))
    assert not grants.cover("produce", ANN, write(1, transactional_id=other))


def test_a_permission_that_reads_no_field_of_the_request_is_remembered(grants):
    grants.remember("fetch", per_partition(Operation.READ, FetchResult), ANN, write(1))
    assert grants.cover("fetch", ANN, write(1))


@pytest.mark.parametrize("permission", [on_cluster(Operation.ALTER), PRODUCE._replace(request_key="")])
def test_a_permission_that_depends_on_other_fields_is_not_remembered(grants, permission):
    grants.remember("produce", permission, ANN, write(1))
    assert not grants.cover("produce", ANN, write(1))


def test_new_metadata_ends_all_grants(grants, metadata):
    grants.remember("produce", PRODUCE, ANN, write(1))
    metadata.image = metadata.image.with_security(2, SecurityView(enabled=True, index=2))
    assert not grants.cover("produce", ANN, write(1))


def test_everything_is_covered_only_while_access_control_is_off(grants, metadata):
    metadata.image = MetadataImage("c", security=NO_SECURITY)
    assert grants.cover("produce", ANN, write(1))
    metadata.image = metadata.image.with_security(2, ENFORCED)
    assert not grants.cover("produce", ANN, write(1))


def test_only_new_grants_count_towards_the_memory_limit(grants, monkeypatch):
    monkeypatch.setattr(grants_module, "MAX_GRANT_BYTES", 2_000)
    grants.remember("produce", PRODUCE, ANN, write(1))
    for _ in range(100):
        grants.remember("produce", PRODUCE, ANN, write(2))
    assert grants.cover("produce", ANN, write(1))
    for topic_id in range(3, 100):
        grants.remember("produce", PRODUCE, ANN, write(topic_id))
    assert not grants.cover("produce", ANN, write(1))
    assert grants.cover("produce", ANN, write(99))
