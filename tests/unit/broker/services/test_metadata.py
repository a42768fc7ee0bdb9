"""metadata and describe_topics: pages, order, missing names."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.broker.services import metadata
from flyq.broker.services.metadata import describe_metadata, describe_topics
from flyq.model.errors import InvalidName, UnknownTopic
from flyq.model.messages import core as m
from flyq.protocol import apis


@pytest.mark.parametrize("named", [False, True])
def test_pages_hold_all_topics_once(
    world: Any, make_request: Any, monkeypatch: pytest.MonkeyPatch, named: bool
) -> None:
    monkeypatch.setattr(metadata, "PAGE_PARTITIONS", 5)
    for n in range(20):
        world.add_topic(f"t{n:02}", n + 1, n % 4 + 1)
    wanted = [f"t{n:02}" for n in range(19, -1, -1)] if named else None
    seen: list[str] = []
    after, pages = "", 0
    while True:
        response = describe_metadata(
            world.cluster, make_request(apis.METADATA, m.MetadataRequest(wanted, after))
        ).message
        seen += [topic.name for topic in response.topics]
        assert sum(len(t.partitions) for t in response.topics) < 5 + 4
        pages, after = pages + 1, response.next_page
        if not after:
            break
    assert seen == (wanted or sorted(world.topics))
    assert pages > 5


def test_missing_topics_do_not_fail_the_others(world: Any, make_request: Any) -> None:
    world.add_topic("orders", 5, 2)
    request = m.MetadataRequest(["order", "orders", "a b"])
    response = describe_metadata(world.cluster, make_request(apis.METADATA, request)).message
    assert [t.error for t in response.topics] == [UnknownTopic.code, 0, InvalidName.code]
    assert "orders" in response.topics[0].message
    assert [p.leader for p in response.topics[1].partitions] == [1, 1]
    assert response.index == 9


def test_the_address_is_the_one_that_the_client_dialed_or_the_advertised_one(world: Any, make_request: Any) -> None:
    metadata_request = make_request(apis.METADATA, m.MetadataRequest([]))
    assert describe_metadata(world.cluster, metadata_request).message.brokers == [m.BrokerInfo(1, "localhost", 7171)]
    world.cluster.advertised = ("b.example", 9)
    assert describe_metadata(world.cluster, metadata_request).message.brokers == [m.BrokerInfo(1, "b.example", 9)]


def test_descriptions_page_too(world: Any, make_request: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata, "PAGE_DESCRIPTIONS", 2)
    for n in range(3):
        world.add_topic(f"t{n}", n + 1)
    first = describe_topics(world.cluster, make_request(apis.DESCRIBE_TOPICS, m.DescribeTopicsRequest())).message
    assert ([t.name for t in first.topics], first.next_page) == (["t0", "t1"], "t1")
    second = describe_topics(
        world.cluster, make_request(apis.DESCRIBE_TOPICS, m.DescribeTopicsRequest(after="t1"))
    ).message
    assert ([t.name for t in second.topics], second.next_page) == (["t2"], "")


@pytest.mark.parametrize("names", ["abacd", "abcbd", "aaaab", "abcdabcde"])
def test_paging_ends_despite_duplicate_names(world: Any, names: str) -> None:
    for page_topics in (1, 2, 3):
        seen, after = set(), ""
        for _ in names:
            found, after = metadata.select_topics(world.cluster.image(), list(names), after, page_topics)
            seen |= {name for name, _ in found}
            if not after:
                break
        assert (seen, after) == (set(names), "")
