"""`/v1/cluster/health`. It collects facts with the caller's permissions, and `flyq.health` judges them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher
from flyq.gateway.query import flag
from flyq.gateway.responses import json_response, left_out_fields
from flyq.gateway.rest.groups import GroupLags
from flyq.health import codes
from flyq.health.checks.clocks import clock_skews, explained_groups
from flyq.health.checks.partitions import hidden_problem
from flyq.health.facts import BrokerFacts, Facts
from flyq.health.finding import Finding
from flyq.health.report import APPLICATIONS, CLUSTER, report
from flyq.host.clock import stopwatch
from flyq.model.dead_letters import merge_waiting
from flyq.model.errors import FlyqError, NotAuthorized
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import history as h
from flyq.model.messages import offset as o
from flyq.model.messages import transaction as t
from flyq.model.names import is_internal
from flyq.model.reports.lag_rules import MAX_NOTICES
from flyq.model.reports.limits import fair_share
from flyq.protocol import apis

MAX_REASONS = 200
"""The limit on listed problems, which their codes share evenly. The counts include all problems."""
MAX_LAGGING_GROUPS = 5
TRANSACTIONS_SECONDS = 2.0
"""How long a report waits for the list of transactions, which cannot be read without a controller."""


class RestHealth:
    """The handler of `/v1/cluster/health`."""

    def __init__(self, dispatch: RequestDispatcher) -> None:
        self._dispatch = dispatch

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/v1/cluster/health", self.health)]

    async def health(self, request: web.Request) -> web.Response:
        """Report the problems of `flyq admin cluster health`. `?lag=1` adds groups, dead letters and transactions.

        With `?partial=1`, a caller who may not describe the cluster gets the problems of its own resources.
        """
        is_partial = flag(request.query, "partial") and not self._dispatch.can_describe_cluster(request)
        with_lag = is_partial or flag(request.query, "lag")
        collector = _Collector(self._dispatch, request)
        await collector.collect(is_partial=is_partial, with_lag=with_lag)
        result = report(collector.facts, APPLICATIONS if with_lag else CLUSTER)
        listed = fair_share(result.problems, lambda problem: problem.code, MAX_REASONS)
        document: dict[str, Any] = {
            "healthy": None if is_partial else not result.problems,
            "reasons": [problem.reason() for problem in listed],
            "counts": dict(Counter(problem.code for problem in result.problems)),
            **left_out_fields(reasons=len(result.problems) - len(listed)),
        }
        if (lags := collector.lags) is not None:
            document |= {"lagging": _most_lagging(collector.facts, lags), **_notice_fields(result.notices)}
            unreported = sum(total.unknown_ends for total in collector.facts.reported_lags.values())
            document |= left_out_fields(offsets=unreported if is_partial else lags.offsets_left_out)
        return json_response(document)


class _Collector:
    """Fills `facts` for one request, and with its groups also `lags`. A failed request is recorded in the facts."""

    def __init__(self, dispatch: RequestDispatcher, request: web.Request) -> None:
        self.facts = Facts()
        self.lags: GroupLags | None = None
        self._dispatch, self._request = dispatch, request
        self._partitions: dict[int | None, list[c.PartitionDescription]] = {}
        self._broker_failures: dict[int, tuple[str, FlyqError]] = {}

    async def collect(self, *, is_partial: bool, with_lag: bool) -> None:
        """Raises `FlyqError` if the cluster cannot be described."""
        facts = self.facts
        brokers: Sequence[m.BrokerInfo | c.BrokerDescription]
        if is_partial:
            metadata, _ = await self._dispatch(self._request, apis.METADATA, m.MetadataRequest(topics=[]))
            brokers, facts.lacks_controller = metadata.brokers, metadata.controller is None
        else:
            facts.cluster = await self._dispatch.cluster(self._request)
            brokers, facts.lacks_controller = facts.cluster.brokers, facts.cluster.controller is None
        ids = [broker.broker_id for broker in brokers]
        steps = [self._add_partitions(leader) for leader in (None, *ids)]
        if not is_partial:
            steps += self._add_brokers(ids, with_settings=with_lag), self._add_voters()
        if with_lag:
            steps += self._add_groups(ids), self._add_transactions()
        await asyncio.gather(*steps)
        # A leader's description replaces this broker's.
        states = {(it.topic, it.partition): it for leader in (None, *ids) for it in self._partitions[leader]}
        facts.partitions = [states[key] for key in sorted(states)]
        may_hide = hidden_problem(facts.cluster, facts.partitions) if facts.cluster else self._broker_failures
        if facts.lacks_controller or may_hide:
            await self._add_topics()
        self._record_broker_failures()

    def _record_broker_failures(self) -> None:
        """A broker's missing response matters only if it leads one of the caller's partitions."""
        facts = self.facts
        leaders = set(self._broker_failures)
        denying = {broker for broker, (_, error) in self._broker_failures.items() if isinstance(error, NotAuthorized)}
        facts.silent_brokers = leaders - denying
        if facts.cluster is not None:
            leaders = leaders & {broker.broker_id for broker in facts.cluster.brokers if broker.leads}
        elif facts.listed_topics is not None:
            leaders = leaders & {partition.leader for topic in facts.listed_topics for partition in topic.partitions}
        for broker in leaders:
            check, error = self._broker_failures[broker]
            is_outdated = broker in denying and facts.cluster is None
            facts.record_failure(check, "the broker is not upgraded yet" if is_outdated else error.message, broker)

    async def _add_brokers(self, ids: list[int], *, with_settings: bool) -> None:
        message = b.DescribeBrokerRequest(settings=with_settings, setting_values=with_settings)
        started = stopwatch()
        responses = await self._dispatch.broadcast(self._request, apis.DESCRIBE_BROKER, message, ids)
        self.facts.brokers = {number: BrokerFacts.of(response) for number, response in responses.items()}
        clocks = {number: about.wall_ms for number, about in self.facts.broker_descriptions().items()}
        self.facts.skews = clock_skews(clocks, unsure_ms=(stopwatch() - started) * 1000)

    async def _add_voters(self) -> None:
        """Only Raft knows the voters that have never registered. This broker's own node is enough for that."""
        try:
            node, _ = await self._dispatch(self._request, apis.DESCRIBE_RAFT, c.DescribeRaftRequest())
        except FlyqError as error:
            self.facts.record_failure("voters", error.message)
        else:
            self.facts.known_voters = sorted(voter.node_id for voter in node.voters)

    async def _add_partitions(self, leader: int | None) -> None:
        """Add the unhealthy partitions that `leader` leads. With None, ask this broker about all partitions."""
        message = c.DescribePartitionsRequest(led_only=leader is not None, unhealthy_only=True)
        found = self._partitions[leader] = []
        while True:
            try:
                page, _ = await self._dispatch(self._request, apis.DESCRIBE_PARTITIONS, message, broker=leader)
            except FlyqError as error:
                if leader is None:
                    self.facts.record_failure("partitions", error.message)
                else:
                    self._broker_failures[leader] = "partitions", error
                return
            found += page.partitions
            if page.next_page is None:
                return
            message.after = page.next_page
            await asyncio.sleep(0)  # a local request does not yield

    async def _add_topics(self) -> None:
        facts = self.facts
        with suppress(FlyqError):  # the findings then say what is unknown
            facts.listed_topics = await self._dispatch.topics(self._request)
        if facts.cluster is not None and facts.listed_topics is not None:
            visible = sum(not is_internal(topic.name) for topic in facts.listed_topics)
            facts.hidden_topics = max(0, facts.cluster.topics - visible)

    async def _add_transactions(self) -> None:
        facts = self.facts
        if facts.lacks_controller or (facts.cluster is not None and not facts.cluster.transactional_ids):
            return
        message = t.DescribeTransactionsRequest(active_only=True)
        try:
            async with asyncio.timeout(TRANSACTIONS_SECONDS):
                while True:
                    page, _ = await self._dispatch(self._request, apis.DESCRIBE_TRANSACTIONS, message)
                    facts.transactions += page.transactions
                    if not page.more:
                        return
                    message.after = page.transactions[-1].transactional_id
        except TimeoutError:
            facts.record_failure("transactions", f"no response within {TRANSACTIONS_SECONDS:g} s")
        except FlyqError as error:
            facts.record_failure("transactions", error.message)

    async def _add_groups(self, ids: list[int]) -> None:
        facts = self.facts
        message = h.DescribeHistoryRequest(
            samples=False, events=False, groups=True, dead_letters=True, group_partitions=True
        )
        responses = await self._dispatch.broadcast(self._request, apis.DESCRIBE_HISTORY, message, ids)
        reported = {broker: it for broker, it in responses.items() if not isinstance(it, FlyqError)}
        for broker, error in responses.items():
            if isinstance(error, FlyqError):
                self._broker_failures.setdefault(broker, ("groups and dead letters", error))
        lags = self.lags = await GroupLags.of(responses)
        facts.dead_letters = merge_waiting(row for response in reported.values() for row in response.dead_letters)
        facts.lags_by_leader = {broker: response.groups for broker, response in reported.items()}
        facts.stopped_groups = sorted(lags.reports.stopped)
        behind = {group for group, total in lags.totals.items() if total.records}
        # Only a listing shows a restricted user that one of its groups was not reported.
        wanted = None if facts.cluster is None else {*behind, *lags.reports.by_group, *lags.reports.stopped}
        try:
            listings = await self._visible_groups(wanted)
        except FlyqError as error:
            facts.record_failure("groups", error.message)
            return
        facts.groups = sorted(listings, key=lambda it: lags.totals[it.group].age.known // 60)
        facts.group_partitions = [report for listing in listings for report in lags.reports.of(listing.group)]
        for listing in listings:
            total = facts.reported_lags[listing.group] = lags.totals[listing.group]
            total.expect(listing.partitions, listing.uncommitted)

    async def _visible_groups(self, wanted: set[bytes] | None) -> list[o.GroupListing]:
        """List the `wanted` groups, or with None all, that the caller may describe."""
        listings: list[o.GroupListing] = []
        message = o.ListGroupsRequest()
        while wanted is None or wanted:
            page, _ = await self._dispatch(self._request, apis.LIST_GROUPS, message)
            listings += [listing for listing in page.groups if wanted is None or listing.group in wanted]
            if not page.more:
                break
            message = o.ListGroupsRequest(page.groups[-1].group)
            await asyncio.sleep(0)
        return listings


def _most_lagging(facts: Facts, lags: GroupLags) -> list[dict[str, Any]]:
    """Return the groups that are furthest behind. Late ones in use take precedence over abandoned ones."""
    totals, explained = lags.totals, explained_groups(facts)

    def is_urgent(listing: o.GroupListing) -> bool:
        is_late = totals[listing.group].late and listing.group not in explained
        return is_late and (listing.members > 0 or listing.share)

    def distance(listing: o.GroupListing) -> tuple[float, int, bytes]:
        # Whole minutes, because brokers measure at different moments and an exact order would keep changing.
        return -totals[listing.group].age.known // 60, -totals[listing.group].records, listing.group

    behind = [listing for listing in facts.groups if totals[listing.group].records]
    chosen = sorted(behind, key=lambda listing: (not is_urgent(listing), distance(listing)))[:MAX_LAGGING_GROUPS]
    return [lags.row(it) | ({"late": False} if it.group in explained else {}) for it in sorted(chosen, key=distance)]


def _notice_fields(notices: Sequence[Finding]) -> dict[str, Any]:
    """Closed partitions are left out, because a standby has thousands, and their topics' pages show them."""
    of_lag = [notice for notice in notices if notice.code == codes.CONSUMER_LAG]
    others = [notice for notice in notices if notice.code != codes.CONSUMER_LAG and notice.kind != "partition"]
    if listed := [notice.reason() for notice in (*others, *of_lag[:MAX_NOTICES])]:
        return {"notices": listed, **left_out_fields(notices=len(of_lag) - MAX_NOTICES)}
    return {}
