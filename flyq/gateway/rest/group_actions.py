"""`POST /v1/groups/{id}/pause`, `resume`, `reset` and `cancel`. The services authorize and audit them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from flyq.gateway.dispatcher import RequestDispatcher, http_handler
from flyq.gateway.query import refuse_parameters
from flyq.gateway.request_body import BodyReader, defer_continue
from flyq.gateway.responses import json_response, message_to_dict
from flyq.gateway.rest.groups import group_of, pause_fields
from flyq.gateway.upgrade import peer_of
from flyq.model.errors import InvalidRequest, OffsetOutOfRange, UsageError, error_from_code
from flyq.model.inputs.times import parse_time_ms
from flyq.model.limits import MAX_COMMIT_ENTRIES, MAX_PARTITIONS_PER_REQUEST, MAX_PAUSE_MS
from flyq.model.messages import core as m
from flyq.model.messages import offset as o
from flyq.model.messages.pause import PauseGroupRequest, Reason, ResumeGroupRequest, Scope
from flyq.model.messages.share import CancelJobRequest, CancelledJob, JobRef
from flyq.model.reports.queue_jobs import cancellation_text
from flyq.net.registry import ConnectionRegistry
from flyq.protocol import apis

B = TypeVar("B", bound="_Body")
R = TypeVar("R", bound=m.Result)

_MAX_WAIT_MS = 600_000
_ENDS = {"earliest": m.AT_EARLIEST, "latest": m.AT_LATEST}


class _Body(Struct, forbid_unknown_fields=True, kw_only=True):
    reason: Reason = ""
    dry_run: bool = False


class _Resume(_Body):
    topics: Scope = {}


class _Pause(_Resume):
    duration_ms: Annotated[int, Meta(ge=0, le=MAX_PAUSE_MS)] = 0
    wait_ms: Annotated[int, Meta(ge=0, le=_MAX_WAIT_MS)] = 0


class _Target(Struct, forbid_unknown_fields=True):
    topic: m.Name
    partition: m.Number
    to: m.Id | Annotated[str, Meta(max_length=100)]
    forward: bool = False


class _Reset(_Body):
    offsets: Annotated[list[_Target], Meta(min_length=1, max_length=MAX_COMMIT_ENTRIES)]
    fence: bool = False
    timeout_ms: Annotated[int, Meta(ge=1_000, le=_MAX_WAIT_MS)] = 30_000


class _Cancel(_Body):
    topic: m.Name
    partition: m.Number
    offset: m.Id


class GroupActions:
    """The handlers that change a group."""

    def __init__(self, registry: ConnectionRegistry, wall_ms: Callable[[], int]) -> None:
        self._dispatch = RequestDispatcher(http_handler(registry))
        self._bodies = BodyReader(registry)
        self._wall_ms = wall_ms

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post(f"/v1/groups/{{group:[^/]+}}/{handler.__name__}", handler, expect_handler=defer_continue)
            for handler in (self.pause, self.resume, self.reset, self.cancel)
        ]

    async def pause(self, request: web.Request) -> web.Response:
        body = await self._read(request, _Pause)
        message = PauseGroupRequest(
            group_of(request), body.reason, body.topics, body.duration_ms, body.wait_ms, dry_run=body.dry_run
        )
        response, _ = await self._dispatch(request, apis.PAUSE_GROUP, message)
        return json_response(pause_fields(response.pause))

    async def resume(self, request: web.Request) -> web.Response:
        body = await self._read(request, _Resume)
        message = ResumeGroupRequest(group_of(request), body.topics, body.reason, dry_run=body.dry_run)
        response, _ = await self._dispatch(request, apis.RESUME_GROUP, message)
        return json_response({"changed": response.changed})

    async def reset(self, request: web.Request) -> web.Response:
        """Move the offsets of an existing group, whether or not it is running."""
        body, group, now_ms = await self._read(request, _Reset), group_of(request), self._wall_ms()
        targets = body.offsets
        ids = await self._topic_ids(request, {target.topic for target in targets})
        keys = [(ids[target.topic], target.partition) for target in targets]
        if len(set(keys)) < len(keys):
            raise InvalidRequest("`offsets` has a partition twice")
        positions = [_position(target.to, now_ms) for target in targets]
        offsets = await self._resolve(request, targets, keys, positions)
        resets = [
            o.ResetPartition(*key, offset, forward=target.forward)
            for key, offset, target in zip(keys, offsets, targets, strict=True)
        ]
        message = o.ResetOffsetsRequest(
            group, resets, body.timeout_ms, body.dry_run, pause=True, fence=body.fence, reason=body.reason
        )
        committed = await self._committed(request, group, keys)
        response = _checked((await self._dispatch(request, apis.RESET_OFFSETS, message))[0])
        rows = map(_move, targets, response.before or committed, offsets, positions)  # members may have committed since
        return json_response({"offsets": list(rows)})

    async def cancel(self, request: web.Request) -> web.Response:
        body = await self._read(request, _Cancel)
        topic_id = (await self._topic_ids(request, {body.topic}))[body.topic]
        job = JobRef(topic_id, body.partition, body.offset)
        message = CancelJobRequest(group_of(request), [job], body.reason, body.dry_run)
        result = _checked((await self._dispatch(request, apis.CANCEL_JOB, message))[0].partitions[0])
        outcome = result.time_ms, result.attempts, result.may_have_started
        cancelled = CancelledJob(body.topic, body.partition, body.offset, *outcome)
        return json_response(message_to_dict(cancelled) | {"text": cancellation_text(cancelled, dry_run=body.dry_run)})

    async def _read(self, request: web.Request, kind: type[B]) -> B:
        refuse_parameters(request)
        async with self._bodies.read(request, peer_of(request)) as body:
            try:
                return msgspec.json.decode(body.data, type=kind)
            except (ValueError, RecursionError) as error:
                raise InvalidRequest(f"the body is not a valid request: {error!s:.300}") from None

    async def _topic_ids(self, request: web.Request, names: set[str]) -> dict[str, int]:
        ids = {}
        for name in names:
            metadata, _ = await self._dispatch(request, apis.METADATA, m.MetadataRequest([name]))
            ids[name] = _checked(metadata.topics[0]).topic_id
        return ids

    async def _resolve(
        self, request: web.Request, targets: Sequence[_Target], keys: Sequence[tuple[int, int]], positions: list[int]
    ) -> list[int]:
        """Return each target's offset. Raises `OffsetOutOfRange`, because a reset must do exactly what was asked."""
        starts = await self._list_offsets(request, keys, [m.AT_EARLIEST] * len(keys))
        ends = await self._list_offsets(request, keys, [m.AT_LATEST] * len(keys))
        found, offsets = await self._list_offsets(request, keys, positions), []
        for target, start, end, offset in zip(targets, starts, ends, found, strict=True):
            if isinstance(target.to, str):
                offsets.append(end if offset < 0 else min(offset, end))
            elif start <= target.to <= end:
                offsets.append(target.to)
            else:
                raise OffsetOutOfRange(
                    f"{target.topic}-{target.partition} has the offsets {start} to {end}, not {target.to}"
                )
        return offsets

    async def _list_offsets(
        self, request: web.Request, keys: Sequence[tuple[int, int]], positions: Sequence[int]
    ) -> list[int]:
        queries, offsets = [m.OffsetQuery(*key, at) for key, at in zip(keys, positions, strict=True)], []
        for first in range(0, len(queries), MAX_PARTITIONS_PER_REQUEST):
            message = m.ListOffsetsRequest(queries[first : first + MAX_PARTITIONS_PER_REQUEST])
            response, _ = await self._dispatch(request, apis.LIST_OFFSETS, message)
            offsets += [_checked(result).offset for result in response.partitions]
        return offsets

    async def _committed(self, request: web.Request, group: bytes, keys: Sequence[tuple[int, int]]) -> list[int]:
        response, _ = await self._dispatch(request, apis.DESCRIBE_GROUPS, o.DescribeGroupsRequest([group]))
        stored = {(entry.topic_id, entry.partition): entry.offset for entry in _checked(response.groups[0]).offsets}
        return [stored.get(key, o.NO_OFFSET) for key in keys]


def _position(to: int | str, now_ms: int) -> int:
    """Return a time, or one of the `AT_` constants. An offset needs no lookup."""
    if isinstance(to, int):
        return m.AT_LATEST
    if to.strip().isdigit():
        raise InvalidRequest(f"`to` is the text {to!r}; send an offset as a number, or a time such as 1h")
    try:
        return _ENDS[to] if to in _ENDS else max(0, parse_time_ms(to, now_ms))
    except UsageError as error:
        raise InvalidRequest(error.message) from None


def _move(target: _Target, before: int, offset: int, position: int) -> dict[str, Any]:
    return {
        "topic": target.topic,
        "partition": target.partition,
        "before": None if before == o.NO_OFFSET else before,
        "offset": max(before, offset) if target.forward else offset,
        **({"time_ms": position} if position >= 0 else {}),
    }


def _checked(result: R) -> R:
    if result.error:
        raise error_from_code(result.error, result.message, result.details)
    return result
