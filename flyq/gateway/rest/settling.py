"""`POST /v1/dead-letters/{name}/settle` replays or discards letters, and `GET .../history` lists the receipts."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, http_handler, number
from flyq.gateway.query import refuse_parameters
from flyq.gateway.request_body import BodyReader, defer_continue
from flyq.gateway.responses import json_response
from flyq.gateway.upgrade import peer_of
from flyq.model.errors import InvalidRequest, UsageError, error_from_code
from flyq.model.messages import dead_letters as dl
from flyq.model.messages.core import Name
from flyq.net.registry import ConnectionRegistry
from flyq.protocol import apis
from flyq.records.json_form import bytes_from_raw_json

_ABSENT = msgspec.Raw()


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    """`value` stays text, so that its numbers keep all their digits."""

    action: Literal["replay", "discard"]
    ids: Annotated[list[dl.LetterId], msgspec.Meta(min_length=1, max_length=dl.MAX_LETTERS_PER_REQUEST)]
    value: msgspec.Raw = _ABSENT
    to: Name | None = None
    groups: dl.ReplayGroups | None = None
    reason: Annotated[str, msgspec.Meta(max_length=dl.MAX_REASON_LENGTH)] = ""
    dry_run: bool = False


class RestSettling:
    """Passes the requests on to the broker's operations."""

    def __init__(self, registry: ConnectionRegistry) -> None:
        self._dispatch = RequestDispatcher(http_handler(registry))
        self._bodies = BodyReader(registry)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/v1/dead-letters/{name}/settle", self.settle, expect_handler=defer_continue),
            web.get("/v1/dead-letters/{name}/history", self.history),
        ]

    async def settle(self, request: web.Request) -> web.Response:
        """An error's `details.settled` counts the letters that were settled before it."""
        refuse_parameters(request)
        topic = await self._dispatch.topic(request)
        async with self._bodies.read(request, peer_of(request)) as body:
            message, value = _parse(topic.name, body.data)
            result, _ = await self._dispatch(request, apis.SETTLE_DEAD_LETTERS, message, payload=value)
        if result.error:
            details = (result.details or {}) | {"settled": len(result.settled)}
            raise error_from_code(result.error, result.message, details)
        fields = _fields(result)
        return json_response({name: fields[name] for name in fields if name not in ("error", "message", "details")})

    async def history(self, request: web.Request) -> web.Response:
        """Accepts `?limit=` and `?before=`."""
        limit = number(request.query.get("limit", "100"), "limit", 1, dl.MAX_RECEIPTS_PER_REQUEST)
        before = number(request.query["before"], "before", 0, 2**63 - 1) if "before" in request.query else None
        message = dl.DeadLetterHistoryRequest((await self._dispatch.topic(request)).name, limit, before)
        return json_response(_fields((await self._dispatch(request, apis.DEAD_LETTER_HISTORY, message))[0]))


def _parse(topic: str, data: bytearray) -> tuple[dl.SettleDeadLettersRequest, bytes]:
    try:
        body = msgspec.json.decode(bytes(data), type=_Body)
        value = None if body.value is _ABSENT else bytes_from_raw_json("value", body.value)
    except (ValueError, RecursionError, UsageError) as error:
        raise InvalidRequest(f"the body is not a valid request: {error!s:.300}") from None
    if body.value is not _ABSENT and (value is None or body.action != "replay"):
        raise InvalidRequest("`value` is only for a replay, and cannot be null")
    action: dl.Action = body.action if value is None else "edit"
    message = dl.SettleDeadLettersRequest(topic, action, body.ids, body.to, body.groups, body.reason, body.dry_run)
    return message, value or b""


def _fields(message: dl.Settlement | dl.DeadLetterHistoryResponse) -> dict[str, Any]:
    """Encoding a message would omit the fields that have their defaults."""
    return msgspec.structs.asdict(message) | {"receipts": list(map(msgspec.structs.asdict, message.receipts))}
