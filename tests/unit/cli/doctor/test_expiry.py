"""The doctor checks for records that are expired on arrival, and for its own credential."""

import asyncio

import pytest

import flyq
from flyq.cli.doctor.collector import _describe_broker
from flyq.health.checks.brokers import DAY_MS
from flyq.health.checks.expiry import RECENT_MS, expired_on_arrival, own_credential
from flyq.health.facts import Facts


async def test_expired_records_are_reported_until_they_stop(flyq_broker) -> None:
    async with asyncio.timeout(60), flyq.connect(flyq_broker.bootstrap_servers) as client:
        await client.admin.create_topics({"t": {}, "fresh": {}, "forever": {"configs": {"retention.ms": "-1"}}})
        async with client.producer() as producer:
            await producer.send_and_wait("fresh", b"v")
            for topic in ("t", "t", "forever"):
                await producer.send_and_wait(topic, b"v", timestamp=5_000)
        facts = Facts(brokers=await client.admin.ask_brokers(_describe_broker))
    [finding] = expired_on_arrival(facts)
    assert (finding.is_problem, finding.what) == (True, "topic t") and finding.seen.startswith("2 record")
    facts.brokers[1].about.wall_ms += RECENT_MS
    assert not list(expired_on_arrival(facts))


@pytest.mark.parametrize(
    ("life_days", "days_left", "severities"),
    [
        (30, 29, ["info"]),
        (30, 11, ["info"]),
        (30, 10, ["warning"]),
        (30, 0, ["error"]),
        (365, 31, []),
        (365, 29, ["warning"]),
        (None, 29, ["warning"]),
    ],
)
def test_a_credential_is_a_problem_in_the_last_third_of_its_life(life_days, days_left, severities) -> None:
    end = 1000 * DAY_MS
    facts = Facts(now_ms=end - days_left * DAY_MS, credential_expiries={"token": end})
    facts.credential_starts["token"] = end - life_days * DAY_MS if life_days else 0
    assert [finding.severity for finding in own_credential(facts)] == severities
