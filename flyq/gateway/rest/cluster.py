"""The cluster, broker details and history. Unresponsive brokers are reported after a short timeout."""

from __future__ import annotations

import asyncio
from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, number
from flyq.gateway.responses import error_body, json_response, left_out_fields, message_to_dict
from flyq.health.checks.brokers import reported_severity
from flyq.model.dead_letters import merge_waiting
from flyq.model.errors import FlyqError
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import history as h
from flyq.protocol import apis

MAX_EVENTS = 1_000
_DAY_SECONDS = 86_400

_Histories = dict[int, h.DescribeHistoryResponse | FlyqError]


class RestCluster:
    """The handlers of `/v1/cluster`, `/v1/cluster/brokers`, `/v1/dead-letters`, `/v1/history` and `/v1/activity`."""

    def __init__(self, dispatch: RequestDispatcher) -> None:
        self._dispatch = dispatch

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v1/cluster", self.cluster),
            web.get("/v1/cluster/brokers", self.brokers),
            web.get("/v1/dead-letters", self.dead_letters),
            web.get("/v1/history", self.history),
            web.get("/v1/activity", self.activity),
        ]

    async def cluster(self, request: web.Request) -> web.Response:
        """Report the controller, the brokers with their state and replicas, and the number of unhealthy partitions."""
        return json_response(message_to_dict(await self._dispatch.cluster(request)))

    async def dead_letters(self, request: web.Request) -> web.Response:
        """List the dead-letter topics, with the number of waiting letters and the age of the oldest."""
        histories = await self._history(request, samples=False, events=False, dead_letters=True)
        rows = [
            {
                "topic": letters.topic,
                "waiting": letters.waiting,
                "oldest_seconds": letters.oldest_ms / 1000,
                "retention_ratio": letters.retention_ratio,
            }
            for letters in _waiting_letters(histories)
        ]
        return json_response({"topics": rows} | _unavailable_brokers(histories))

    async def brokers(self, request: web.Request) -> web.Response:
        """List the brokers, each with its process and Raft state, or with an error if it could not be queried."""
        cluster = await self._dispatch.cluster(request)
        ids = [broker.broker_id for broker in cluster.brokers]
        responses, nodes = await asyncio.gather(
            self._dispatch.broadcast(request, apis.DESCRIBE_BROKER, b.DescribeBrokerRequest(), ids),
            self._dispatch.broadcast(request, apis.DESCRIBE_RAFT, c.DescribeRaftRequest(), ids),
        )
        rows = [
            {
                **message_to_dict(broker),
                "about": _with_severities(responses[broker.broker_id]),
                "raft": _response_or_error(nodes[broker.broker_id]),
            }
            for broker in cluster.brokers
        ]
        return json_response({"cluster_id": cluster.cluster_id, "controller": cluster.controller, "brokers": rows})

    async def _history(self, request: web.Request, **sections: Any) -> _Histories:
        message = h.DescribeHistoryRequest(**sections)
        if "last" in request.query:
            message.last_ms = 1000 * number(request.query["last"], "last", 1, _DAY_SECONDS)
        return await self._dispatch.broadcast(request, apis.DESCRIBE_HISTORY, message)

    async def history(self, request: web.Request) -> web.Response:
        """Report the last 15 minutes of samples from each broker that responds, or only the `?last=` seconds."""
        histories = await self._history(request, events=False)
        responses = _available(histories)
        brokers = [
            {"broker_id": broker, "samples": [message_to_dict(sample) for sample in response.samples]}
            for broker, response in responses.items()
        ]
        sample_ms = max((response.sample_ms for response in responses.values()), default=0)
        return json_response({"sample_ms": sample_ms, "brokers": brokers} | _unavailable_brokers(histories))

    async def activity(self, request: web.Request) -> web.Response:
        """List recent events, newest first, with each metadata event once. Accepts `?last=` (seconds) and `?limit=`."""
        limit = number(request.query.get("limit", "200"), "limit", 1, MAX_EVENTS)
        histories = await self._history(request, samples=False)
        rows: dict[Any, dict[str, Any]] = {}
        for broker, response in _available(histories).items():
            for position, event in enumerate(response.events):
                # Only metadata events have a Raft index. Every broker reports them, so merge the duplicates.
                key = (event.index, event.text) if event.index else (broker, position, "")
                row = rows.setdefault(key, {**message_to_dict(event), "broker_id": None if event.index else broker})
                row["at_ms"] = min(row["at_ms"], event.at_ms)  # a broker that lagged saw the change later
        events = sorted(rows.values(), key=lambda row: -row["at_ms"])
        document = {"events": events[:limit]} | left_out_fields(events=len(events) - limit)
        return json_response(document | _unavailable_brokers(histories))


def _available(histories: _Histories) -> dict[int, h.DescribeHistoryResponse]:
    return {broker: response for broker, response in histories.items() if not isinstance(response, FlyqError)}


def _unavailable_brokers(histories: _Histories) -> dict[str, Any]:
    """Return the field that lists the brokers whose part of a document is missing, if there are any."""
    rows = [{"broker_id": key, "reason": it.message} for key, it in histories.items() if isinstance(it, FlyqError)]
    return {"unavailable_brokers": rows} if rows else {}


def _waiting_letters(histories: _Histories) -> list[h.WaitingDeadLetters]:
    return merge_waiting(row for response in _available(histories).values() for row in response.dead_letters)


def _with_severities(response: b.DescribeBrokerResponse | FlyqError) -> dict[str, Any]:
    document = _response_or_error(response)
    for reason in (*document.get("reasons", ()), *document.get("notices", ())):
        reason["severity"] = reported_severity(reason["code"], advisory=reason.get("advisory", False))
    return document


def _response_or_error(response: b.DescribeBrokerResponse | c.DescribeRaftResponse | FlyqError) -> dict[str, Any]:
    return error_body(response) if isinstance(response, FlyqError) else message_to_dict(response)
