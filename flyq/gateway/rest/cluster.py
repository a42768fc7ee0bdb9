"""Cluster-wide health, broker details and history. Unresponsive brokers are reported after a short timeout."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, number
from flyq.gateway.responses import error_body, json_response, whole
from flyq.gateway.rest.groups import RestGroups
from flyq.model import reasons as codes
from flyq.model.disk_health import disk_reasons
from flyq.model.errors import FlyqError
from flyq.model.group_lag import GROUP_LATE_SECONDS
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import history as h
from flyq.model.reasons import runbook
from flyq.protocol import apis

MOST_REASONS = 200
"""The limit on problems that are listed individually. The counts include all of them."""
MAX_LAGGING_GROUPS = 5
MOST_EVENTS = 1_000
_DAY_SECONDS = 86_400


class RestCluster:
    """The handlers of `/v1/cluster...`, `/v1/history` and `/v1/activity`."""

    def __init__(self, ask: RequestDispatcher, wall_ms: Callable[[], int]) -> None:
        self._ask = ask
        self._groups = RestGroups(ask, wall_ms)
        self._wall_ms = wall_ms

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v1/cluster", self.cluster),
            web.get("/v1/cluster/health", self.health),
            web.get("/v1/cluster/brokers", self.brokers),
            web.get("/v1/history", self.history),
            web.get("/v1/activity", self.activity),
        ]

    async def _cluster(self, request: web.Request) -> c.DescribeClusterResponse:
        message = c.DescribeClusterRequest()
        return (await self._ask(request, apis.DESCRIBE_CLUSTER, message))[0]

    async def cluster(self, request: web.Request) -> web.Response:
        """Report the controller, the brokers with their state and replicas, and the number of unhealthy partitions."""
        return json_response(whole(await self._cluster(request)))

    async def health(self, request: web.Request) -> web.Response:
        """Report the problems that `flyq admin cluster health` does. `?lag=1` also checks consumer groups."""
        cluster = await self._cluster(request)
        ids = [broker.broker_id for broker in cluster.brokers]
        with_lag = request.query.get("lag") in ("1", "true")
        told, led, groups = await asyncio.gather(
            self._ask.each(request, apis.DESCRIBE_BROKER, b.DescribeBrokerRequest(), ids),
            asyncio.gather(*(self._unhealthy(request, broker) for broker in (None, *ids))),
            self._lagging(request, with_lag),
        )
        found: list[tuple[str, str, str]] = []
        if cluster.controller is None:
            why = "no controller is elected: metadata changes and leader elections are unavailable"
            found.append(("cluster", codes.NO_CONTROLLER, why))
        found += _of_brokers(cluster, told)
        states = {(state.topic, state.partition): state for some in led for state in some}
        for (topic, partition), state in sorted(states.items()):
            found += [(f"{topic}-{partition}", problem.kind, problem.reason) for problem in state.problems]
        why = f"more than {GROUP_LATE_SECONDS // 60} minutes behind"
        found += [(f"group {row['group']}", codes.CONSUMER_LAG, why) for row in groups if row["late"]]
        extra = {"lagging": groups[:MAX_LAGGING_GROUPS]} if with_lag else {}
        reasons = [
            {"what": what, "code": code, "reason": reason, "runbook": runbook(code)}
            for what, code, reason in found[:MOST_REASONS]
        ]
        counts = Counter(code for _, code, _ in found)
        return json_response({"healthy": not found, "reasons": reasons, "counts": dict(counts), **extra})

    async def _lagging(self, request: web.Request, wanted: bool) -> list[dict[str, Any]]:
        return await self._groups.lagging(request) if wanted else []

    async def _unhealthy(self, request: web.Request, leader: int | None) -> list[c.PartitionDescription]:
        """Return the unhealthy partitions that `leader` leads. With None, return all that this broker knows of."""
        message = c.DescribePartitionsRequest(led_only=leader is not None, unhealthy_only=True)
        found: list[c.PartitionDescription] = []
        while True:
            try:
                page, _ = await self._ask(request, apis.DESCRIBE_PARTITIONS, message, broker=leader)
            except FlyqError:
                return found
            found += page.partitions
            if page.next_page is None:
                return found
            message.after = page.next_page

    async def brokers(self, request: web.Request) -> web.Response:
        """List the brokers, each with its own report of its process and Raft state, or the error in getting that."""
        cluster = await self._cluster(request)
        ids = [broker.broker_id for broker in cluster.brokers]
        told, nodes = await asyncio.gather(
            self._ask.each(request, apis.DESCRIBE_BROKER, b.DescribeBrokerRequest(), ids),
            self._ask.each(request, apis.DESCRIBE_RAFT, c.DescribeRaftRequest(), ids),
        )
        rows = [
            {**whole(broker), "about": _or_error(told[broker.broker_id]), "raft": _or_error(nodes[broker.broker_id])}
            for broker in cluster.brokers
        ]
        return json_response({"cluster_id": cluster.cluster_id, "controller": cluster.controller, "brokers": rows})

    async def _history(self, request: web.Request, **wanted: bool) -> dict[int, h.DescribeHistoryResponse]:
        since = 0
        if "last" in request.query:
            since = max(0, self._wall_ms() - 1000 * number(request.query["last"], "last", 1, _DAY_SECONDS))
        message = h.DescribeHistoryRequest(since, **wanted)
        told = await self._ask.each(request, apis.DESCRIBE_HISTORY, message)
        return {broker: answer for broker, answer in told.items() if not isinstance(answer, FlyqError)}

    async def history(self, request: web.Request) -> web.Response:
        """Report the last 15 minutes of samples from each broker that responds, or only the `?last=` seconds."""
        told = await self._history(request, events=False)
        brokers = [
            {"broker_id": broker, "samples": [whole(one) for one in answer.samples]} for broker, answer in told.items()
        ]
        sample_ms = max((answer.sample_ms for answer in told.values()), default=0)
        return json_response({"sample_ms": sample_ms, "brokers": brokers})

    async def activity(self, request: web.Request) -> web.Response:
        """List recent events, newest first, with each metadata event once. Accepts `?last=` (seconds) and `?limit=`."""
        limit = number(request.query.get("limit", "200"), "limit", 1, MOST_EVENTS)
        told = await self._history(request, samples=False)
        rows: dict[Any, dict[str, Any]] = {}
        for broker, answer in told.items():
            for at, event in enumerate(answer.events):
                key = (event.index, event.text) if event.index else (broker, at, "")
                row = rows.setdefault(key, {**whole(event), "broker_id": None if event.index else broker})
                row["at_ms"] = min(row["at_ms"], event.at_ms)  # a broker that lagged saw the change later
        events = sorted(rows.values(), key=lambda row: -row["at_ms"])
        return json_response({"events": events[:limit]})


def _of_brokers(
    cluster: c.DescribeClusterResponse, told: dict[int, b.DescribeBrokerResponse | FlyqError]
) -> list[tuple[str, str, str]]:
    found = []
    for broker in cluster.brokers:
        name, answer = f"broker {broker.broker_id}", told[broker.broker_id]
        if broker.fenced:
            why = "it is fenced after missing heartbeats and leads no partitions"
            found.append((name, codes.BROKER_FENCED, why))
        if isinstance(answer, FlyqError):
            own = [(codes.BROKER_UNREACHABLE, answer.message)]
        else:
            own = [(reason.code, reason.text) for reason in answer.reasons]
        found += [(name, *reason) for reason in (*own, *disk_reasons(broker, dict(own)))]
    return found


def _or_error(answer: b.DescribeBrokerResponse | c.DescribeRaftResponse | FlyqError) -> dict[str, Any]:
    return error_body(answer) if isinstance(answer, FlyqError) else whole(answer)
