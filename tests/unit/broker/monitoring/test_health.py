"""The health check is a pure function that reports reasons."""

from __future__ import annotations

import msgspec

from flyq.broker.monitoring import health
from flyq.broker.monitoring.health import HealthFacts
from flyq.health import codes

GOOD = HealthFacts(started=True, leader=1, disk_free=50, disk_total=100)


def not_alive(facts: HealthFacts) -> list[str]:
    return [reason.text for reason in health.not_alive(facts)]


def not_ready(facts: HealthFacts) -> list[str]:
    return [reason.text for reason in health.not_ready(facts)]


def not_healthy(facts: HealthFacts) -> list[str]:
    return [reason.text for reason in health.not_healthy(facts)]


def test_reasons_have_codes() -> None:
    facts = changed(
        failure="x",
        leader=None,
        membership_problems=["y"],
        offline={"t-0": "z"},
        damaged=["t-0"],
        disk_free=1,
    )
    assert [reason.code for reason in health.not_healthy(facts)] == [
        codes.BROKER_FAILED, codes.NO_CONTROLLER, codes.BROKER_APART, codes.OFFLINE, codes.DAMAGED_DATA,
        codes.DISK_FULL,
    ]  # fmt: skip
    assert [reason.code for reason in health.not_ready(changed(started=False))] == [codes.BROKER_STARTING]
    assert [reason.code for reason in health.not_ready(changed(stopping=True))] == [codes.BROKER_STOPPING]


def changed(**changes: object) -> HealthFacts:
    return msgspec.structs.replace(GOOD, **changes)


def test_healthy_broker() -> None:
    assert not_alive(GOOD) == not_ready(GOOD) == not_healthy(GOOD) == []


def test_a_fatal_failure_is_reported_everywhere() -> None:
    facts = changed(failure="fsync failed on /data")
    for reasons in (not_alive(facts), not_ready(facts), not_healthy(facts)):
        assert "fsync failed on /data" in reasons[0]


def test_starting_stopping_and_leaderless_are_alive_but_not_ready() -> None:
    for facts in (changed(started=False), changed(stopping=True), changed(leader=None)):
        assert not_alive(facts) == []
        assert len(not_ready(facts)) == 1


def test_an_offline_partition_is_ready_but_not_healthy() -> None:
    offline = {f"orders-{n}": "checksum at offset 12" for n in range(30)}
    facts = changed(offline=offline)
    assert not_ready(facts) == []
    reasons = not_healthy(facts)
    assert "partition orders-0 is offline: checksum at offset 12" in reasons
    assert reasons[-1] == "10 more partitions are offline"


def test_a_nearly_full_disk_is_not_healthy() -> None:
    assert "nearly full" in not_healthy(changed(disk_free=4))[0]
    assert not_healthy(changed(disk_free=5)) == []
    assert not_healthy(changed(disk_free=None)) == []


def test_a_broker_isolated_from_its_cluster_is_not_ready() -> None:
    facts = changed(membership_problems=["the cluster counts this broker as gone"])
    assert not_alive(facts) == []
    assert not_ready(facts) == ["the cluster counts this broker as gone"]
    starting = changed(started=False, membership_problems=["it is not registered: there is no leader"])
    assert not_ready(starting) == ["the broker is starting", "it is not registered: there is no leader"]
    assert not_ready(changed(stopping=True, membership_problems=["x"])) == ["the broker is shutting down"]


def test_every_shortened_list_of_problems_counts_the_rest() -> None:
    texts = [f"t-{number}" for number in range(23)]
    links = [*((codes.BROKER_UNREACHABLE, text) for text in texts), (codes.BROKER_APART, "the only one")]
    facts = msgspec.structs.replace(
        GOOD, link_problems=links, damaged=texts, set_aside=texts, removal_errors=texts, producer_limit_warnings=texts
    )
    found = health.not_healthy(facts)
    assert [reason.code for reason in found if reason.text.startswith("3 more ")] == [
        codes.BROKER_UNREACHABLE, codes.DAMAGED_DATA, codes.RECORDS_SET_ASIDE, codes.REMOVAL_FAILED,
        codes.PRODUCER_LIMIT,
    ]  # fmt: skip
    assert (codes.BROKER_APART, "the only one") in found
