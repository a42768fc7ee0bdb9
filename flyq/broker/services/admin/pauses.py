"""Pauses and resumes groups (O12), and resets the offsets of running ones (O13), on any broker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import groupby
from operator import attrgetter

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.coordination.groups import GroupDirectory
from flyq.broker.services.proposer import Proposer
from flyq.groups.assigned import owners_of
from flyq.groups.pauses.resets import is_ready, paused_scope, plan_reset, timeout_error
from flyq.groups.pauses.status import pause_info, pause_infos, without_offset
from flyq.metadata.commands.group_commands import EndPause, PauseGroup, ResumeGroup
from flyq.metadata.controller.controller import handle
from flyq.metadata.controller.operator_actions import check_operator_action
from flyq.metadata.image.group_image import NO_GROUP, GroupState
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import is_key_paused
from flyq.metadata.image.replay import replay_all
from flyq.model.errors import (
    FlyqError,
    GroupHasMembers,
    InvalidRequest,
    MetadataConflict,
    NotCoordinator,
    OffsetConflict,
)
from flyq.model.ids import TopicPartition
from flyq.model.inputs.reasons import check_reason
from flyq.model.messages.offset import ResetOffsetsRequest, ResetOffsetsResponse
from flyq.model.messages.pause import (
    PauseGroupRequest,
    PauseGroupResponse,
    PauseInfo,
    ResumeGroupRequest,
    ResumeGroupResponse,
)
from flyq.model.reports.limits import abbreviate
from flyq.model.request import Peer, Reply, ServiceRequest

POLL_SECONDS = 0.05
STARTS_SECONDS = 3.0
"""How long the leaders get to store a group's position in the partitions in which it has never committed."""
FENCE_MS = 10_000
"""How long members get to release before a reset with `fence` removes them, unless its timeout is short."""
COMMIT_SECONDS = 2.0
"""The part of a reset's timeout that is kept for its last command, unless the timeout is short."""
DEADLINE_MARGIN_MS = 2_000
"""A reset's pause outlasts its timeout by this much, for the difference between the brokers' clocks."""


class PauseHandlers:
    """The handlers that change a group's pauses."""

    def __init__(self, context: ClusterContext, directory: GroupDirectory) -> None:
        self._context = context
        self._directory = directory
        self._proposer = Proposer(context)

    async def pause(self, request: ServiceRequest[PauseGroupRequest]) -> Reply[PauseGroupResponse]:
        """Pause a group. Raises `UnknownGroup`, `UnknownTopic`, `WrongGroupType` or `InvalidRequest`."""
        message, now_ms, loop = request.message, self._context.wall_ms(), asyncio.get_running_loop()
        if not message.reason.strip():
            raise InvalidRequest("a pause needs a reason, which tells others when they can resume the group")
        until_ms = now_ms + message.duration_ms if message.duration_ms else 0
        command = PauseGroup(message.group, now_ms, request.peer.principal, message.reason, message.topics, until_ms)
        image, result = await self._change(command, message, "pausing a group")
        if message.dry_run:
            return Reply(PauseGroupResponse(pause_infos(image, _group(image, message.group), now_ms)[-1]))
        await self._require_offsets(request.peer, message.group, result["index"], image, bool(result["replaces"]))
        deadline = loop.time() + message.wait_ms / 1000
        pause = await self._wait(request.peer, message.group, result["index"], deadline, lambda p: p.state == "paused")
        if pause is None:
            raise MetadataConflict("the pause has expired, or was resumed or replaced, before the members had released")
        return Reply(PauseGroupResponse(pause))

    async def _require_offsets(
        self, peer: Peer, group_id: bytes, index: int, image: MetadataImage, replaces: bool
    ) -> None:
        """Wait until the leaders have stored the starts that a new pause needs. End the pause if one is unknown.

        If it `replaces` an earlier pause, that would resume all of its partitions, so resume only the unknown ones.
        """
        group = _group(image, group_id)
        pauses = [pause for pause in group.pauses if pause.index == index]
        owned = (key for key in owners_of(image, group) if key not in group.ends)
        keys = sorted(key for key in owned if is_key_paused(image, pauses, key))

        def missing() -> list[TopicPartition]:
            return without_offset(self._context.image(), group_id, keys)

        deadline = asyncio.get_running_loop().time() + STARTS_SECONDS
        await self._wait(peer, group_id, index, deadline, lambda _: not missing())
        if unknown := missing():
            if replaces:
                topics = groupby(sorted(unknown), attrgetter("topic"))
                scope = {topic: tuple(tp.partition for tp in found) for topic, found in topics}
                await self._proposer.propose(ResumeGroup(group_id, self._now(), scope), DEADLINE_MARGIN_MS)
            else:
                await self._end(group_id, index)
            raise InvalidRequest(
                f"the group has no committed offset in {abbreviate([str(tp) for tp in unknown])}, and its position is "
                "unknown, so it could skip the records that arrive during a pause; first set the offset with "
                "flyq admin groups reset-offsets GROUP TOPIC -p PARTITION, and --to-latest or --to-earliest"
                + ("; the other partitions stay paused" if replaces else "")
            )

    async def _end(self, group_id: bytes, index: int) -> None:
        if any(pause.index == index for pause in _group(self._context.image(), group_id).pauses):
            await self._proposer.propose(EndPause(group_id, index, self._now()), DEADLINE_MARGIN_MS)

    async def resume(self, request: ServiceRequest[ResumeGroupRequest]) -> Reply[ResumeGroupResponse]:
        """Resume a group. Raises `UnknownGroup`, `UnknownTopic` or `UnknownPartition`."""
        message = request.message
        command = ResumeGroup(message.group, self._now(), message.topics)
        _, result = await self._change(command, message, "resuming a group")
        return Reply(ResumeGroupResponse(bool(result["changed"])))

    async def reset(self, request: ServiceRequest[ResetOffsetsRequest]) -> Reply[ResetOffsetsResponse]:
        """Pause the partitions, wait for their release, and reset and resume them in one command.

        Raises `GroupHasMembers` if they are not released in time, or the errors of a pause or a reset.
        """
        message, now_ms = request.message, self._now()
        deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
        pause = PauseGroup(
            message.group,
            now_ms,
            request.peer.principal,
            message.reason,
            paused_scope(self._context.image(), message),
            until_ms=now_ms + message.timeout_ms + DEADLINE_MARGIN_MS,
            for_reset=True,
            fence_ms=max(1, min(FENCE_MS, message.timeout_ms // 3)) if message.fence else 0,
        )
        _, result = await self._change(pause, message, "resetting the offsets of a group with members")
        if message.dry_run:
            return Reply(ResetOffsetsResponse(group=message.group))
        index = result["index"]
        try:
            return Reply(await self._reset_when_released(request, index, deadline))
        finally:
            with suppress(FlyqError):  # its deadline ends the pause too
                await self._end(message.group, index)

    async def _reset_when_released(
        self, request: ServiceRequest[ResetOffsetsRequest], index: int, deadline: float
    ) -> ResetOffsetsResponse:
        message, loop = request.message, asyncio.get_running_loop()
        wait_until = deadline - min(COMMIT_SECONDS, message.timeout_ms / 4000)

        def may_reset(pause: PauseInfo) -> bool:
            return is_ready(self._context.image(), message.group, pause, self._now())

        while True:
            pause = await self._wait(request.peer, message.group, index, wait_until, may_reset)
            if pause is None or request.peer.has_left():
                raise GroupHasMembers("the reset was abandoned before the partitions were released; nothing changed")
            if not may_reset(pause):
                raise timeout_error(self._context.image(), message.group, pause)
            command, before = plan_reset(self._context.image(), message, index, self._now())
            try:
                await self._proposer.propose(command, deadline=deadline)
            except (GroupHasMembers, NotCoordinator, OffsetConflict) as error:  # a commit or an election came first
                is_final = isinstance(error, OffsetConflict) and any(p.expected is not None for p in message.partitions)
                if is_final or loop.time() >= wait_until:
                    raise
                await asyncio.sleep(POLL_SECONDS)
            else:
                return ResetOffsetsResponse(group=message.group, before=before)

    async def _change(
        self,
        command: PauseGroup | ResumeGroup,
        message: PauseGroupRequest | ResumeGroupRequest | ResetOffsetsRequest,
        action: str,
    ) -> tuple[MetadataImage, dict[str, int]]:
        """Commit the command, or try it in a dry run. Return the metadata after it, and its result."""
        check_reason(message.reason, InvalidRequest)
        deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
        await self._directory.groups()
        await self._proposer.refresh(deadline)
        image = self._context.image()
        check_operator_action(image, action)
        if not message.dry_run:
            result = await self._proposer.propose(command, deadline=deadline)
            return self._context.image(), result
        records, reply = handle(image, image.index + 1, command)
        return replay_all(image, image.index + 1, records), reply.unwrap()

    async def _wait(
        self, peer: Peer, group_id: bytes, index: int, deadline: float, is_done: Callable[[PauseInfo], bool]
    ) -> PauseInfo | None:
        """Return the pause once it `is_done`, time is up or the client is gone. Return None if the pause has ended."""
        while True:
            image = self._context.image()
            group = _group(image, group_id)
            found = next((pause_info(image, group, p, self._now()) for p in group.pauses if p.index == index), None)
            if found is None or is_done(found) or peer.has_left() or asyncio.get_running_loop().time() >= deadline:
                return found
            await asyncio.sleep(POLL_SECONDS)

    def _now(self) -> int:
        return self._context.wall_ms()


def _group(image: MetadataImage, group_id: bytes) -> GroupState:
    return (image.groups.group(group_id) if image.groups is not None else None) or NO_GROUP
