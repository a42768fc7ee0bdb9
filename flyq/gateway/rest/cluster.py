"""Cluster-wide health, broker details and history. Unresponsive brokers are reported after a short timeout."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, number
from flyq.gateway.query import flag
from flyq.gateway.responses import error_body, json_response, message_to_dict
from flyq.gateway.rest.clocks import blame_clocks
from flyq.gateway.rest.groups import LaggingGroups, RestGroups
from flyq.gateway.rest.transactions import RestTransactions
from flyq.health import codes
from flyq.health.checks.clocks import ClockSkew, clock_skews
from flyq.health.codes import runbook
from flyq.health.disks import disk_reasons
from flyq.health.setting_differences import oauth_differences, setting_differences
from flyq.host.clock import stopwatch
from flyq.model.dead_letters import describe_waiting, merge_waiting
from flyq.model.errors import FlyqError
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import history as h
from flyq.model.reports.group_lag import GROUP_LATE_SECONDS, QUEUE_LIMIT_TEXT
from flyq.model.reports.lag_rules import MAX_NOTICES
from flyq.model.reports.limits import Priority, fair_share, group_priority
from flyq.model.reports.retention_notice import missed_notice, retention_notice
from flyq.model.slow_broker import slow_broker_notices
from flyq.protocol import apis

MAX_REASONS = 200
"""The limit on listed problems, which their codes share evenly. The counts include all problems."""
MAX_LAGGING_GROUPS = 5
MAX_EVENTS = 1_000
_DAY_SECONDS = 86_400

_Histories = dict[int, h.DescribeHistoryResponse | FlyqError]


class RestCluster:
    """The handlers of `/v1/cluster...`, `/v1/dead-letters`, `/v1/history` and `/v1/activity`."""

    def __init__(self, dispatch: RequestDispatcher, wall_ms: Callable[[], int]) -> None:
        self._dispatch = dispatch
        self._groups = RestGroups(dispatch, wall_ms)
        self._transactions = RestTransactions(dispatch)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v1/cluster", self.cluster),
            web.get("/v1/cluster/health", self.health),
            web.get("/v1/cluster/brokers", self.brokers),
            web.get("/v1/dead-letters", self.dead_letters),
            web.get("/v1/history", self.history),
            web.get("/v1/activity", self.activity),
        ]

    async def _cluster(self, request: web.Request) -> c.DescribeClusterResponse:
        message = c.DescribeClusterRequest()
        own, _ = await self._dispatch(request, apis.DESCRIBE_CLUSTER, message)
        if own.controller is not None:
            return own
        # This broker may only have lost its link to the controller, and then others have newer metadata.
        ids = [broker.broker_id for broker in own.brokers]
        responses = await self._dispatch.broadcast(request, apis.DESCRIBE_CLUSTER, message, ids)
        views = [view for view in responses.values() if not isinstance(view, FlyqError)]
        return max([own, *views], key=lambda view: view.index)

    async def cluster(self, request: web.Request) -> web.Response:
        """Report the controller, the brokers with their state and replicas, and the number of unhealthy partitions."""
        return json_response(message_to_dict(await self._cluster(request)))

    async def health(self, request: web.Request) -> web.Response:
        """Report the problems of `flyq admin cluster health`. `?lag=1` adds groups, dead letters and transactions.

        With `?partial=1`, a caller who may not describe the cluster gets the problems of its own resources.
        """
        if flag(request.query, "partial") and not self._dispatch.can_describe_cluster(request):
            return await self._own_health(request)
        cluster = await self._cluster(request)
        ids = [broker.broker_id for broker in cluster.brokers]
        with_lag = flag(request.query, "lag")
        (responses, skews), unhealthy, lagging, overdue, letters = await asyncio.gather(
            self._describe_brokers(request, ids, with_settings=with_lag),
            asyncio.gather(*(self._unhealthy_partitions(request, broker) for broker in (None, *ids))),
            self._lagging_groups(request, with_lag),
            self._overdue_transactions(request, cluster, with_lag),
            self._dead_letters(request, with_lag),
        )
        groups, offsets_left_out, missed, notices, by_leader = lagging
        groups, clock_problems, clock_notices = blame_clocks(groups, by_leader, skews)
        problems = _controller_problems(cluster.controller) + _broker_problems(cluster, responses)
        problems += _notices(responses, advisory=False) if with_lag else []
        states = {(state.topic, state.partition): state for described in unhealthy for state in described}
        problems += _partition_problems(states) + clock_problems + _group_problems(groups)
        problems += [(f"group {group}", codes.RECORDS_MISSED, missed_notice(count)) for group, count in missed.items()]
        problems += [(f"topic {it.topic}", codes.DEAD_LETTERS, describe_waiting(it)) for it in letters if it.waiting]
        problems += _retention_problems(groups, letters) + overdue
        document = _health_document(problems)
        if with_lag:
            document["lagging"] = _most_lagging(groups)
        information = []
        if with_lag:
            information += _slow_brokers(cluster, list(states.values())) + _differences(responses)
            information += [_reason(*notice) for notice in (*clock_notices, *_notices(responses, advisory=True))]
        information += [_reason(subject, codes.CONSUMER_LAG, text) for subject, text in notices[:MAX_NOTICES]]
        if information:
            document["notices"] = information
            document |= _left_out(notices=len(notices) - MAX_NOTICES)
        return json_response(document | _left_out(offsets=offsets_left_out))

    async def _own_health(self, request: web.Request) -> web.Response:
        metadata, _ = await self._dispatch(request, apis.METADATA, m.MetadataRequest(topics=[]))
        ids = [broker.broker_id for broker in metadata.brokers]
        unhealthy, lagging, overdue = await asyncio.gather(
            asyncio.gather(*(self._unhealthy_partitions(request, broker) for broker in (None, *ids))),
            self._groups.own_lagging(request),
            self._transactions.problems(request),
        )
        states = {(state.topic, state.partition): state for described in unhealthy for state in described}
        problems = _controller_problems(metadata.controller) + _partition_problems(states)
        document = _health_document(problems + _group_problems(lagging.rows) + overdue)
        document |= {"healthy": None, "lagging": _most_lagging(lagging.rows)}
        return json_response(document | _left_out(offsets=lagging.offsets_left_out))

    async def _describe_brokers(
        self, request: web.Request, ids: list[int], *, with_settings: bool
    ) -> tuple[dict[int, b.DescribeBrokerResponse | FlyqError], list[ClockSkew]]:
        message = b.DescribeBrokerRequest(settings=with_settings, setting_values=with_settings)
        started = stopwatch()
        responses = await self._dispatch.broadcast(request, apis.DESCRIBE_BROKER, message, ids)
        clocks = {broker: it.wall_ms for broker, it in responses.items() if not isinstance(it, FlyqError)}
        return responses, clock_skews(clocks, unsure_ms=(stopwatch() - started) * 1000)

    async def _lagging_groups(self, request: web.Request, enabled: bool) -> LaggingGroups:
        return await self._groups.lagging(request) if enabled else LaggingGroups([], 0, {}, (), {})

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

    async def _dead_letters(self, request: web.Request, enabled: bool) -> list[h.WaitingDeadLetters]:
        if not enabled:
            return []
        return _waiting_letters(await self._history(request, samples=False, events=False, dead_letters=True))

    async def _overdue_transactions(
        self, request: web.Request, cluster: c.DescribeClusterResponse, enabled: bool
    ) -> list[tuple[str, str, str]]:
        if enabled and cluster.transactional_ids and cluster.controller is not None:
            return await self._transactions.problems(request)
        return []

    async def _unhealthy_partitions(self, request: web.Request, leader: int | None) -> list[c.PartitionDescription]:
        """Return the unhealthy partitions that `leader` leads. With None, ask this broker about all partitions."""
        message = c.DescribePartitionsRequest(led_only=leader is not None, unhealthy_only=True)
        found: list[c.PartitionDescription] = []
        while True:
            try:
                page, _ = await self._dispatch(request, apis.DESCRIBE_PARTITIONS, message, broker=leader)
            except FlyqError:
                return found
            found += page.partitions
            if page.next_page is None:
                return found
            message.after = page.next_page
            await asyncio.sleep(0)  # a local request does not yield

    async def brokers(self, request: web.Request) -> web.Response:
        """List the brokers, each with its process and Raft state, or with an error if it could not be queried."""
        cluster = await self._cluster(request)
        ids = [broker.broker_id for broker in cluster.brokers]
        responses, nodes = await asyncio.gather(
            self._dispatch.broadcast(request, apis.DESCRIBE_BROKER, b.DescribeBrokerRequest(), ids),
            self._dispatch.broadcast(request, apis.DESCRIBE_RAFT, c.DescribeRaftRequest(), ids),
        )
        rows = [
            {
                **message_to_dict(broker),
                "about": _response_or_error(responses[broker.broker_id]),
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
        document = {"events": events[:limit]} | _left_out(events=len(events) - limit)
        return json_response(document | _unavailable_brokers(histories))


def _reason(subject: str, code: str, text: str) -> dict[str, str]:
    return {"what": subject, "code": code, "reason": text, "runbook": runbook(code)}


def _health_document(found: list[tuple[str, str, str]]) -> dict[str, Any]:
    problems = [problem for problem in found if problem[1] not in codes.ONLY_NOTED]
    reasons = [_reason(*problem) for problem in fair_share(problems, lambda problem: problem[1], MAX_REASONS)]
    counts = dict(Counter(code for _, code, _ in problems))
    document = {"healthy": not problems, "reasons": reasons, "counts": counts}
    return document | _left_out(reasons=len(problems) - len(reasons))


def _controller_problems(controller: int | None) -> list[tuple[str, str, str]]:
    explanation = "no controller is elected: metadata changes and leader elections are unavailable"
    return [("cluster", codes.NO_CONTROLLER, explanation)] if controller is None else []


def _partition_problems(states: dict[tuple[str, int], c.PartitionDescription]) -> list[tuple[str, str, str]]:
    return [
        (f"{topic}-{partition}", problem.kind, problem.reason)
        for (topic, partition), state in sorted(states.items())
        for problem in state.problems
    ]


def _available(histories: _Histories) -> dict[int, h.DescribeHistoryResponse]:
    return {broker: response for broker, response in histories.items() if not isinstance(response, FlyqError)}


def _unavailable_brokers(histories: _Histories) -> dict[str, Any]:
    """Return the field that lists the brokers whose part of a document is missing, if there are any."""
    rows = [{"broker_id": key, "reason": it.message} for key, it in histories.items() if isinstance(it, FlyqError)]
    return {"unavailable_brokers": rows} if rows else {}


def _waiting_letters(histories: _Histories) -> list[h.WaitingDeadLetters]:
    return merge_waiting(row for response in _available(histories).values() for row in response.dead_letters)


def _left_out(**counts: int) -> dict[str, Any]:
    """Return the fields that say how much a limit has removed from a document."""
    return {f"{name}_left_out": count for name, count in counts.items() if count > 0}


def _group_problems(groups: list[dict[str, Any]]) -> list[tuple[str, str, str]]:
    def priority(row: dict[str, Any]) -> Priority:
        # Whole minutes keep the order stable. A group that stopped long ago is far behind.
        minutes = (row["lag_seconds"] or 0) // 60
        return group_priority(has_members=row["members"] > 0, is_queue="queue" in row, lag=minutes, idle=minutes)

    ranked = sorted(groups, key=priority)
    explanation = f"more than {GROUP_LATE_SECONDS // 60} minutes behind"
    late = [row for row in ranked if row["late"] and row["partitions"]]  # a group without offsets may never commit
    problems = [(f"group {row['group']}", codes.CONSUMER_LAG, explanation) for row in late]
    full = [row["group"] for row in ranked if "jobs" in row and row["jobs"]["at_limit"]]
    return problems + [(f"group {group}", codes.QUEUE_LIMIT, QUEUE_LIMIT_TEXT) for group in full]


def _most_lagging(groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the first few groups. Late ones that are in use take precedence: abandoned ones are further behind."""
    urgent_first = sorted(groups, key=lambda row: not (row["late"] and (row["members"] or "queue" in row)))
    chosen = {row["path"] for row in urgent_first[:MAX_LAGGING_GROUPS]}
    return [row for row in groups if row["path"] in chosen]


def _retention_problems(
    groups: list[dict[str, Any]], letters: list[h.WaitingDeadLetters]
) -> list[tuple[str, str, str]]:
    queues = (it for it in groups if "queue" in it)
    ratios = ((it["group"], it.get("unscheduled_retention_ratio", it.get("retention_ratio", 0))) for it in queues)
    oldest = [(f"group {group}", codes.JOBS_EXPIRING, "unfinished job", ratio) for group, ratio in ratios]
    oldest += [(f"topic {it.topic}", codes.DEAD_LETTERS_EXPIRING, "dead letter", it.retention_ratio) for it in letters]
    return [
        (subject, code, text) for subject, code, record, ratio in oldest if (text := retention_notice(record, ratio))
    ]


def _slow_brokers(cluster: c.DescribeClusterResponse, unhealthy: list[c.PartitionDescription]) -> list[dict[str, str]]:
    return [
        _reason(f"broker {broker.broker_id}", code, text)
        for broker in cluster.brokers
        for code, text in slow_broker_notices(broker, cluster.brokers, unhealthy)
    ]


def _differences(responses: dict[int, b.DescribeBrokerResponse | FlyqError]) -> list[dict[str, str]]:
    """Return the notices about settings that should be equal on all brokers."""
    brokers = {broker: response for broker, response in responses.items() if not isinstance(response, FlyqError)}
    notices = [
        _reason(found.subject, codes.SETTINGS_DIFFER, f"{found.observation}; {found.advice}")
        for found in setting_differences(brokers)
    ]
    for issuer, problems in oauth_differences(brokers).items():
        notices += [_reason(f"OAuth issuer {issuer}", codes.OAUTH_DIFFERS, problem) for problem in problems]
    return notices


def _notices(
    responses: dict[int, b.DescribeBrokerResponse | FlyqError], *, advisory: bool
) -> list[tuple[str, str, str]]:
    return [
        (f"broker {broker}", notice.code, notice.text)
        for broker, response in sorted(responses.items())
        if not isinstance(response, FlyqError)
        for notice in response.notices
        if notice.advisory == advisory
    ]


def _broker_problems(
    cluster: c.DescribeClusterResponse, responses: dict[int, b.DescribeBrokerResponse | FlyqError]
) -> list[tuple[str, str, str]]:
    problems = []
    for broker in cluster.brokers:
        name, response = f"broker {broker.broker_id}", responses[broker.broker_id]
        if broker.fenced:
            explanation = "it is fenced after missing heartbeats and leads no partitions"
            problems.append((name, codes.BROKER_FENCED, explanation))
        if isinstance(response, FlyqError):
            broker_reasons = [(codes.BROKER_UNREACHABLE, response.message)]
        else:
            broker_reasons = [(reason.code, reason.text) for reason in response.reasons]
        problems += [(name, *reason) for reason in (*broker_reasons, *disk_reasons(broker, dict(broker_reasons)))]
    return problems


def _response_or_error(response: b.DescribeBrokerResponse | c.DescribeRaftResponse | FlyqError) -> dict[str, Any]:
    return error_body(response) if isinstance(response, FlyqError) else message_to_dict(response)
