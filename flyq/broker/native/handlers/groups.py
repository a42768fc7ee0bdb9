"""find_coordinator (20), group_heartbeat (21), remove_members (27): members of groups, at their coordinator (O4)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import cast

from flyq.broker.groups.driver import GroupDriver
from flyq.broker.native.handlers.metadata import brokers
from flyq.broker.services.interfaces import Services
from flyq.metadata.commands.commands import encode_command
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.image.group_image import GroupsImage, OffsetsPartition
from flyq.metadata.machine import Outcome
from flyq.model.errors import NotAvailable, NotCoordinator, NotReady
from flyq.model.messages.group import GroupHeartbeatRequest
from flyq.model.messages.offset import (
    FindCoordinatorRequest,
    FindCoordinatorResponse,
    RemoveMembersRequest,
    RemoveMembersResponse,
)
from flyq.model.security import Operation, ResourceKind
from flyq.protocol.codec import error_fields
from flyq.protocol.request import Reply, Request
from flyq.security.authz.permissions import Need

CREATE_SECONDS = 10.0


class GroupsDoor:
    """What the handlers of groups share."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._creating: asyncio.Lock | None = None

    @property
    def shell(self) -> GroupDriver:
        """Members and commits. Raises `NotReady`."""
        shell = self._services.groups
        if shell is None:
            raise NotReady("the broker takes no consumer groups yet; retry shortly")
        return shell

    async def groups(self) -> GroupsImage:
        """The groups; `__consumer_offsets` is made for the first one. Raises `NotAvailable`."""
        found = self._services.image().groups
        if found is not None:
            return found
        if self._creating is None:
            self._creating = asyncio.Lock()
        async with self._creating:
            if self._services.image().groups is None:
                deadline = asyncio.get_running_loop().time() + CREATE_SECONDS
                command = encode_command(CreateOffsetsTopic())
                outcome = (await self._services.within(deadline).propose(command)).result
                if isinstance(outcome, Outcome):
                    outcome.reply.unwrap()
        found = self._services.image().groups
        if found is None:
            raise NotAvailable("consumer groups are being set up; retry shortly")
        return found

    def check_here(self, partition: OffsetsPartition, request: Request) -> None:
        """Raises `NotCoordinator` (details: coordinator, leader_epoch, host, port)."""
        services = self._services
        if partition.coordinator != services.broker_id:
            raise NotCoordinator(
                f"the group's coordinator is broker {partition.coordinator}",
                {
                    "coordinator": -1 if partition.coordinator is None else partition.coordinator,
                    "leader_epoch": partition.leader_epoch,
                    **_address(services, partition.coordinator, request),
                },
            )


def _address(services: Services, broker_id: int | None, request: Request) -> dict[str, str | int]:
    for broker in brokers(services, services.image(), request.peer):
        if broker.broker_id == broker_id:
            return {"host": broker.host, "port": broker.port}
    return {}


class FindCoordinatorHandler:
    """A coroutine: the first group makes `__consumer_offsets`."""

    def __init__(self, services: Services, door: GroupsDoor) -> None:
        self._services = services
        self._door = door

    async def __call__(self, request: Request) -> Reply:
        """Raises `NotAvailable`."""
        message = cast(FindCoordinatorRequest, request.message)
        partition = (await self._door.groups()).partition_of(message.group)
        found = FindCoordinatorResponse(leader_epoch=partition.leader_epoch, partition=partition.number)
        if partition.coordinator is None:
            error = NotAvailable("no broker can coordinate the group now: all are fenced")
            return Reply(FindCoordinatorResponse(**error_fields(error)))
        found.coordinator = partition.coordinator
        address = _address(self._services, partition.coordinator, request)
        found.host, found.port = str(address.get("host", "")), int(address.get("port", 0))
        return Reply(found)


class GroupHeartbeatHandler:
    """A coroutine: what a member asks for may have to go through consensus. `demand` is the guard's."""

    def __init__(self, services: Services, door: GroupsDoor, demand: Callable[[Request, Iterable[Need]], None]) -> None:
        self._door = door
        self._demand = demand

    async def __call__(self, request: Request) -> Reply:
        """Refusals are in the answer, but for `NotAuthorized`: a member that does not name its topics must be allowed
        to read them all the same, or it would keep them from others until it joins anew."""
        message = cast(GroupHeartbeatRequest, request.message)
        group = (await self._door.groups()).group(message.group)
        member = group.members.get(message.member) if group is not None else None
        if member is not None and message.topics is None and message.epoch >= 0:
            self._demand(request, [(Operation.READ, ResourceKind.TOPIC, name) for name in member.topics])
        peer = request.peer
        return Reply(await self._door.shell.heartbeat(message, peer.client_id, peer.remote))


class RemoveMembersHandler:
    """Answers at once: they hear it with their next heartbeat, and are gone a session later at most."""

    def __init__(self, services: Services, door: GroupsDoor) -> None:
        self._door = door

    async def __call__(self, request: Request) -> Reply:
        """Raises `NotCoordinator`."""
        message = cast(RemoveMembersRequest, request.message)
        partition = (await self._door.groups()).partition_of(message.group)
        self._door.check_here(partition, request)
        group = partition.groups.get(message.group)
        members = message.members or list(group.members if group is not None else ())
        return Reply(RemoveMembersResponse(removed=self._door.shell.fence(message.group, members)))
