"""The doctor check for records that are expired on arrival."""

import asyncio

import flyq
from flyq.cli.doctor.expiry import RECENT_MS, expired_on_arrival
from flyq.cli.doctor.facts import Facts, _describe_broker


async def test_expired_records_are_reported_until_they_stop(flyq_broker) -> None:
    async with asyncio.timeout(60), flyq.connect(flyq_broker.bootstrap_servers) as client:
        await client.admin.create_topics({"t": {}, "fresh": {}, "forever": {"configs": {"retention.ms": "-1"}}})
        async with client.producer() as producer:
            await producer.send_and_wait("fresh", b"v")
            for topic in ("t", "t", "forever"):
                await producer.send_and_wait(topic, b"v", timestamp=1_700_000_000)
        facts = Facts(brokers=await client.admin.ask_brokers(_describe_broker))
    [finding] = expired_on_arrival(facts)
    assert (finding.is_problem, finding.what) == (True, "topic t") and finding.seen.startswith("2 record")
    facts.brokers[1].about.wall_ms += RECENT_MS
    assert not list(expired_on_arrival(facts))
