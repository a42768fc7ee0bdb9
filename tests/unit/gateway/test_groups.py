"""Consumer lag, combined from the reports of several brokers."""

from __future__ import annotations

import json
from typing import Any

import pytest

from flyq.model.errors import BrokerUnreachable
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import offset as o
from flyq.model.messages.broker import DescribeBrokerResponse
from flyq.model.messages.history import DescribeHistoryResponse, GroupTrend, WaitingDeadLetters
from flyq.protocol import apis
from flyq.protocol.request import Reply, Request
from flyq.records.builder import hole_batch


async def test_a_partition_without_a_leader_is_not_one_without_lag(server: Any) -> None:
    """The lag of a group fell when a leader died, and so did its trend."""
    reported = {
        1: [GroupTrend(b"g", 2, 30, 4_000, trend=[10, 20, 30])],
        2: [GroupTrend(b"g", 1, 7, 9_000, trend=[7])],
    }

    def respond(request: Request) -> Reply:
        if request.api is apis.LIST_GROUPS:
            return Reply(o.ListGroupsResponse([o.GroupListing(b"g", "stable", 1, 3), o.GroupListing(b"new")]))
        if request.api is apis.METADATA:
            return Reply(m.MetadataResponse("c", 1, 1, [m.BrokerInfo(n, "localhost", 7171) for n in (1, 2)], []))
        assert request.api is apis.DESCRIBE_HISTORY and request.broker is not None
        assert request.message.only_groups == [b"g", b"new"]  # a page must not cost as much as all groups
        if request.broker not in reported:
            raise BrokerUnreachable("it has just died")
        return Reply(DescribeHistoryResponse(request.broker, 2_000, 20_000, groups=reported[request.broker]))

    async def groups() -> list[Any]:
        status, body = await server.get("/v1/groups?lag=1")
        assert status == 200
        return [(row["lag"], row["lag_seconds"], row["trend"]) for row in json.loads(body)["groups"]]

    server.respond = respond
    assert await groups() == [(37, 9.0, [17, 27, 37]), (0, 0.0, [])]
    del reported[2]
    assert await groups() == [(None, None, []), (0, 0.0, [])]
    reported[1] = [GroupTrend(b"g", 3, 37, 9_000, trend=[17, 27, 37])]
    assert await groups() == [(37, 9.0, [17, 27, 37]), (0, 0.0, [])]


@pytest.mark.parametrize(("end", "lag"), [(10, 0), (12, 7)])
async def test_lag_is_zero_only_if_the_whole_tail_is_compacted(server: Any, end: int, lag: int) -> None:
    def respond(request: Request) -> Reply:
        if request.api is apis.DESCRIBE_GROUPS:
            offsets = [o.CommittedPartition(topic_id=1, offset=5)]
            return Reply(o.DescribeGroupsResponse([o.GroupInfo(group=b"g", offsets=offsets)]))
        if request.api is apis.METADATA:
            return Reply(m.MetadataResponse("c", 1, 1, [], []))
        assert request.api is apis.FETCH
        data = hole_batch(5, 9, 0) if request.message.partitions[0].offset == 5 else b""
        result = m.FetchResult(topic_id=1, partition=0, size=len(data), high_watermark=end)
        return Reply(m.FetchResponse([result]), [data])

    server.respond = respond
    status, body = await server.get("/v1/groups/g")
    assert (status, json.loads(body)["lag"]) == (200, lag)


async def test_abandoned_groups_hide_no_other_problem(server: Any) -> None:
    minutes = {b"abandoned-%03d" % n: 1_000 + n for n in range(300)} | {b"failed": 6, b"running": 10}
    listings = [o.GroupListing(group, "", int(group == b"running"), 1) for group in minutes]
    history = DescribeHistoryResponse(
        1,
        groups=[GroupTrend(group, 1, 1, behind * 60_000) for group, behind in minutes.items()],
        dead_letters=[WaitingDeadLetters("orders.dlq", 3)],
        offsets_left_out=7,
    )
    responses = {
        "describe_cluster": c.DescribeClusterResponse("c", 1, 1, [c.BrokerDescription(1, "localhost", 7171)]),
        "describe_broker": DescribeBrokerResponse(1, "c", "test"),
        "describe_partitions": c.DescribePartitionsResponse(index=1, partitions=[]),
        "describe_raft": c.DescribeRaftResponse(1, "leader", 1, 1, 1, 1, voters=[c.VoterInfo(1)]),
        "describe_history": history,
        "list_groups": o.ListGroupsResponse(listings),
        "metadata": m.MetadataResponse("c", 1, 1, [m.BrokerInfo(1, "localhost", 7171)], []),
    }
    server.respond = lambda request: Reply(responses[request.api.name])
    health = json.loads((await server.get("/v1/cluster/health?lag=1"))[1])
    subjects = [reason["what"] for reason in health["reasons"]]
    assert (subjects[:2], subjects[-1]) == (["group running", "group failed"], "topic orders.dlq")
    assert (len(subjects), health["reasons_left_out"], health["offsets_left_out"]) == (200, 103, 7)
    assert [row["group"] for row in health["lagging"]] == [*(f"abandoned-{n}" for n in range(299, 295, -1)), "running"]
