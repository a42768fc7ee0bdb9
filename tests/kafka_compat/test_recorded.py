"""The part of `make kafka-compat` that needs neither Kafka nor other languages."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kafka_compat.results import Difference, compare, load_differences, load_recording
from tests.kafka_compat.scenarios import RAW, SCENARIOS, run_scenario
from tests.support.commands import ROOT
from tests.support.kafka.listener import kafka_broker

RECORDED = [*(f"raw-{family}" for family in RAW), "confluent-kafka-share"]


@pytest.mark.slow
@pytest.mark.parametrize("scenario", RECORDED)
async def test_responses_match_those_recorded_from_kafka(scenario: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("flyq.kafka.handlers.metadata._CREATE_TIMEOUT_MS", 60_000)  # for slow disks
    async with kafka_broker(tmp_path) as broker:
        results = await run_scenario(SCENARIOS[scenario](), "FlyQ", broker.kafka_address)
    _, failures = compare(load_recording(scenario), results, load_differences(scenario))
    assert not failures, "\n".join(failures)


def test_the_manual_lists_every_accepted_difference() -> None:
    page = (ROOT / "docs/reference/kafka.md").read_text()
    areas = {difference.area for scenario in SCENARIOS for difference in load_differences(scenario).values()}
    assert areas and not [area for area in areas if f"\n- **{area}.** " not in page]


def test_only_the_listed_result_is_accepted() -> None:
    kafka = dict.fromkeys(("same", "listed", "other", "fixed", "unlisted", "missing"), "0")
    flyq = {"same": "0", "listed": "1", "other": "2", "fixed": "0", "unlisted": "1", "extra": "0"}
    found = compare(kafka, flyq, dict.fromkeys(("listed", "other", "fixed"), Difference("Area", "1")))
    steps = [[text.splitlines()[0].split()[-1] for text in texts] for texts in found]
    assert steps == [["listed"], ["other", "fixed", "unlisted", "missing", "extra"]]
