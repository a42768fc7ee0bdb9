"""`/v1/transactions` and `/v1/transactions/{id}`. Transactional ids are percent-encoded in paths."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote, unquote_to_bytes

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher
from flyq.gateway.query import flag
from flyq.gateway.responses import json_response, problem_fields
from flyq.health import codes
from flyq.health.checks.transactions import (
    LONG_OPEN_SECONDS,
    MARKER_LATE_SECONDS,
    has_late_markers,
    is_open_too_long,
)
from flyq.model.errors import InvalidRequest, error_from_code
from flyq.model.limits import MAX_TRANSACTIONAL_ID
from flyq.model.messages import transaction as t
from flyq.model.names import group_text
from flyq.protocol import apis


class RestTransactions:
    """The handlers of `/v1/transactions...`."""

    def __init__(self, dispatch: RequestDispatcher) -> None:
        self._dispatch = dispatch

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v1/transactions", self.transactions),
            web.get("/v1/transactions/{id:[^/]+}", self.transaction),
        ]

    async def transactions(self, request: web.Request) -> web.Response:
        """List a page of unfinished transactions, ordered by id. `?all=1` includes idle ids."""
        query = dict(part.partition("=")[::2] for part in request.rel_url.raw_query_string.split("&"))
        after = _parse_id(query["after"]) if query.get("after") else b""
        message = t.DescribeTransactionsRequest(after=after, active_only=not flag(request.query, "all"))
        page, _ = await self._dispatch(request, apis.DESCRIBE_TRANSACTIONS, message)
        next_page = quote(page.transactions[-1].transactional_id, "") if page.more else ""
        return json_response({"transactions": [_row(info) for info in page.transactions], "next_page": next_page})

    async def transaction(self, request: web.Request) -> web.Response:
        """Describe one transactional id."""
        message = t.DescribeTransactionsRequest([_parse_id(request.rel_url.raw_path.rsplit("/", 1)[1])])
        [info] = (await self._dispatch(request, apis.DESCRIBE_TRANSACTIONS, message))[0].transactions
        if info.error:
            raise error_from_code(info.error, info.message, info.details)
        return json_response(_row(info))


def _problems(info: t.TransactionInfo) -> dict[str, str]:
    problems = {}
    if is_open_too_long(info):
        problems[codes.TRANSACTION_OPEN] = f"open for more than {LONG_OPEN_SECONDS // 60} minutes"
    if has_late_markers(info):
        problems[codes.TRANSACTION_MARKERS] = f"a marker has been missing for more than {MARKER_LATE_SECONDS} seconds"
    return problems


def _row(info: t.TransactionInfo) -> dict[str, Any]:
    unmarked = set(info.unmarked)
    optional = {name: getattr(info, name) for name in ("coordinator", "started_ms", "age_ms", "unmarked_ms")}
    return {
        "transactional_id": group_text(info.transactional_id),
        "path": f"/v1/transactions/{quote(info.transactional_id, '')}",
        "state": info.state,
        "producer_id": info.producer_id,
        "producer_epoch": info.producer_epoch,
        "timeout_ms": info.timeout_ms,
        **{name: None if value < 0 else value for name, value in optional.items()},
        "groups": [group_text(group) for group in info.groups],
        "partitions": [
            {"topic": topic, "partition": number, "awaits_marker": (topic, number) in unmarked}
            for topic, number in sorted(unmarked.union(info.partitions))
        ],
        "problems": [problem_fields(kind, reason) for kind, reason in _problems(info).items()],
    }


def _parse_id(text: str) -> bytes:
    name = unquote_to_bytes(text)
    if not 1 <= len(name) <= MAX_TRANSACTIONAL_ID:
        raise InvalidRequest(f"a transactional id must have 1 to {MAX_TRANSACTIONAL_ID} bytes, not {len(name)}")
    return name
