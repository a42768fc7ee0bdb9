"""Changes of users by commands: what a dry run finds, and leaves."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flyq.broker.services.admin.security import SecurityController, SecurityHandlers
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import InvalidName, InvalidRequest, UserExists
from flyq.model.feature_levels import SECURITY_LEVEL
from flyq.model.messages import security as s
from flyq.model.security import Acl, Operation, ResourceKind, SecurityView, User
from flyq.protocol import apis
from tests.support.metadata_cluster import MetadataCluster

ANN = s.UserChange(s.Change.CREATE, "ann")


def controller(world: Any, cluster: MetadataCluster) -> SecurityController:
    world.configure(image=lambda: cluster.image)
    world.cluster.consensus = cluster
    return SecurityController(world.cluster)


async def test_a_dry_run_does_not_raise_the_feature_level(world: Any) -> None:
    """Who only asks can still go back to an older version (M9)."""
    cluster = MetadataCluster(0)
    for broker in (1, 2, 3):
        cluster.register(broker, level=SECURITY_LEVEL)
    security, deadline = controller(world, cluster), asyncio.get_running_loop().time() + 60
    before = cluster.image
    await security.change_user(ANN, deadline, dry_run=True)
    assert cluster.image is before and before.feature_level < SECURITY_LEVEL
    await security.change_user(ANN, deadline)
    assert cluster.image.feature_level == SECURITY_LEVEL
    with pytest.raises(UserExists):
        await security.change_user(ANN, deadline, dry_run=True)


def ask_access(world: Any, make_request: Any, principal: str) -> s.CheckAccessResponse:
    rule = Acl("User:*", Operation.READ, ResourceKind.TOPIC, "orders")
    view = SecurityView(enabled=True, users={"ann": User("ann")}, acls=(rule,))
    world.configure(image=lambda: MetadataImage("c", security=view))
    handler = SecurityHandlers(world.cluster, lambda peer, kind, name: True)
    message = s.CheckAccessRequest(principal, Operation.READ, ResourceKind.TOPIC, "orders")
    answer = handler.check_access(make_request(apis.CHECK_ACCESS, message)).message
    assert isinstance(answer, s.CheckAccessResponse)
    return answer


def test_a_check_tells_of_a_name_that_was_mistyped(world: Any, make_request: Any) -> None:
    """What `User:*` may is no good to somebody who cannot log in."""
    assert "no user" not in ask_access(world, make_request, "User:ann").reason
    assert "there is no user amn" in ask_access(world, make_request, "User:amn").reason
    assert ask_access(world, make_request, "User:*").allowed
    assert not ask_access(world, make_request, "anonymous").allowed
    with pytest.raises(InvalidName, match="a principal must be User:NAME"):
        ask_access(world, make_request, "ann")


async def test_a_dry_run_meets_a_broker_that_is_too_old(world: Any) -> None:
    security = controller(world, MetadataCluster())
    with pytest.raises(InvalidRequest, match="upgrade them first"):
        await security.change_user(ANN, asyncio.get_running_loop().time() + 60, dry_run=True)
