"""Dry runs and refusals of security changes, and checks of access."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flyq.broker.services.admin.security import SecurityController, SecurityHandlers
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import InvalidName, UnknownUser, UserExists
from flyq.model.messages import security as s
from flyq.model.security import Acl, Operation, ResourceKind, SecurityView, User
from flyq.protocol import apis
from tests.support.metadata.cluster import MetadataCluster

ANN = s.UserChange(s.Change.CREATE, "ann")


def controller(world: Any, cluster: MetadataCluster) -> SecurityController:
    world.configure(image=lambda: cluster.image)
    world.cluster.consensus = cluster
    return SecurityController(world.cluster)


async def test_a_dry_run_changes_nothing(world: Any) -> None:
    cluster = MetadataCluster()
    security, deadline = controller(world, cluster), asyncio.get_running_loop().time() + 60
    before = cluster.image
    await security.change_user(ANN, deadline, dry_run=True)
    assert cluster.image is before
    await security.change_user(ANN, deadline)
    with pytest.raises(UserExists):
        await security.change_user(ANN, deadline, dry_run=True)


async def test_an_unknown_user_cannot_be_deleted(world: Any) -> None:
    cluster = MetadataCluster()
    security, deadline = controller(world, cluster), asyncio.get_running_loop().time() + 60
    with pytest.raises(UnknownUser):
        await security.change_user(s.UserChange(s.Change.DELETE, "ann"), deadline)
    assert not cluster.image.security.revocations


def check_access_of(world: Any, make_request: Any, principal: str) -> s.CheckAccessResponse:
    rule = Acl("User:*", Operation.READ, ResourceKind.TOPIC, "orders")
    view = SecurityView(enabled=True, users={"ann": User("ann")}, acls=(rule,))
    world.configure(image=lambda: MetadataImage("c", security=view))
    handler = SecurityHandlers(world.cluster, lambda peer, kind, name: True)
    message = s.CheckAccessRequest(principal, Operation.READ, ResourceKind.TOPIC, "orders")
    response = handler.check_access(make_request(apis.CHECK_ACCESS, message)).message
    assert isinstance(response, s.CheckAccessResponse)
    return response


def test_a_check_reports_a_mistyped_name(world: Any, make_request: Any) -> None:
    """Permissions of `User:*` are useless to a client that cannot log in."""
    assert "no user" not in check_access_of(world, make_request, "User:ann").reason
    assert "there is no user amn" in check_access_of(world, make_request, "User:amn").reason
    assert check_access_of(world, make_request, "User:*").allowed
    assert not check_access_of(world, make_request, "anonymous").allowed
    with pytest.raises(InvalidName, match="a principal must be User:NAME"):
        check_access_of(world, make_request, "ann")


async def test_a_native_change_replaces_both_credentials(world: Any) -> None:
    cluster = MetadataCluster()
    security, deadline = controller(world, cluster), asyncio.get_running_loop().time() + 60
    sha256, sha512 = s.Scram(bytes(8), 4096, bytes(32), bytes(32)), s.ScramSha512(bytes(8), 4096, bytes(64), bytes(64))
    await security.change_user(s.UserChange(s.Change.CREATE, "ann", sha256, sha512), deadline)
    assert cluster.image.security.users["ann"].scram_sha512
    assert decode_image(encode_image(cluster.image)) == cluster.image
    await security.change_user(s.UserChange(s.Change.ALTER, "ann", sha256), deadline)
    assert cluster.image.security.users["ann"].scram_sha512 is None
