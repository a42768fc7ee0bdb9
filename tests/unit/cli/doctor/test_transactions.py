"""The findings of `flyq doctor` for transactions."""

from __future__ import annotations

from flyq.cli.doctor import collector as collection
from flyq.health.checks.transactions import id_limit, unfinished
from flyq.health.facts import Facts
from flyq.model.messages.cluster import DescribeClusterResponse
from flyq.model.messages.transaction import TransactionInfo
from tests.support.cli.doctor import findings


def facts_of(*infos: TransactionInfo, ids: int = 1) -> Facts:
    return Facts(cluster=DescribeClusterResponse("c", 1, 1, [], transactional_ids=ids), transactions=list(infos))


def test_recent_transactions_are_no_problem() -> None:
    [finding] = unfinished(facts_of(TransactionInfo(state="open", age_ms=300_000, unmarked_ms=30_000)))
    assert not finding.is_problem


def test_only_the_oldest_are_listed() -> None:
    infos = [TransactionInfo(transactional_id=b"-%d x" % n, state="open", age_ms=400_000 + n) for n in range(8)]
    found = findings(facts_of(*infos), unfinished)
    assert (len(found), found[-1].what) == (6, "3 more transactions")
    assert found[0].advice.endswith("abort -- '-7 x'")


def test_the_limit_of_ids() -> None:
    assert [len(list(id_limit(facts_of(ids=ids)))) for ids in (39_999, 40_000)] == [0, 1]


async def test_a_broker_that_reports_no_ids_is_not_asked() -> None:
    facts = facts_of(ids=0)
    assert await collection._transactions(None, facts.cluster) == []
    assert list(unfinished(facts)) == []
