"""The finding of `flyq doctor` for settings that differ between brokers."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.app.config import load_config
from flyq.app.config_comparison import compared_settings
from flyq.cli.doctor.facts import BrokerFacts, Facts
from flyq.cli.doctor.finding import INFO, Finding
from flyq.cli.doctor.settings import differences
from flyq.model.messages.broker import SettingInfo
from tests.support.cli.doctor import about

_Settings = dict[str, SettingInfo]


def findings(*brokers: _Settings | None) -> list[Finding]:
    """None stands for a broker that has not responded."""
    described = [None if settings is None else about(settings=settings) for settings in brokers]
    return list(differences(Facts(brokers={number: BrokerFacts(it) for number, it in enumerate(described, 1)})))


def configured(flags: dict[str, Any]) -> _Settings:
    config, _ = load_config(None, {}, flags)
    return {key: SettingInfo(value) for key, value in compared_settings(config).items()}


def test_one_finding_names_each_setting_with_its_brokers_and_values() -> None:
    usual = configured({}) | {"log.retention_ms": SettingInfo("2592000000")}
    other = configured({"kafka.num_partitions": 6}) | {"log.retention_ms": SettingInfo("604800000")}
    [finding] = findings(usual, other, usual)
    assert finding.seen == (
        "kafka.num_partitions is 1 on broker 1, 3, but 6 on broker 2; "
        "log.retention_ms is 30d on broker 1, 3, but 7d on broker 2"
    )
    assert finding.advice.endswith("`flyq admin configs alter --cluster -c retention.ms=VALUE`")
    assert finding.severity == INFO and not finding.fails(strict=True)


def test_only_log_settings_can_be_overridden_for_the_cluster() -> None:
    [finding] = findings(configured({}), configured({"broker.follower_reads": True}))
    assert "configs alter" not in finding.advice


def test_an_omitted_setting_is_named_with_the_value_in_effect() -> None:
    own, inherited = ({"log.retention_ms": SettingInfo("2592000000", flag)} for flag in (False, True))
    [finding] = findings(own, inherited)
    assert finding.seen == "log.retention_ms is 30d on broker 1, but not set (30d is in effect) on broker 2"
    assert findings(inherited, inherited) == []


def test_sizes_that_round_to_the_same_text_differ() -> None:
    [finding] = findings(*({"log.segment_bytes": SettingInfo(size)} for size in ("1073741825", "1073741827")))
    assert finding.seen == "log.segment_bytes is 1073741825 on broker 1, but 1073741827 on broker 2"


@pytest.mark.parametrize("silent", [None, {}], ids=["down", "older"])
def test_a_broker_that_reports_nothing_is_not_compared(silent: _Settings | None) -> None:
    usual = configured({})
    assert findings(usual, silent, usual) == []
    [finding] = findings(usual, silent, configured({"kafka.num_partitions": 6}))
    assert finding.seen == "kafka.num_partitions is 1 on broker 1, but 6 on broker 3"


def test_the_settings_of_each_broker_and_the_places_of_files_may_differ() -> None:
    def of_broker(number: int) -> _Settings:
        return configured(
            {
                "broker.id": number,
                "broker.rack": f"zone-{number}",
                "broker.data_dir": f"/data/{number}",
                "broker.cluster_id": "" if number == 1 else "grown",
                "listen.advertise": f"flyq-{number}.flyq:7171",
                "listen.certificate": f"/tls/{number}.pem",
                "listen.key": f"/tls/{number}.key",
                "validation.folder": f"/validators/{number}",
                "client.password": f"password {number}",
            }
        )

    assert findings(of_broker(1), of_broker(2)) == []
    [finding] = findings(of_broker(1), configured({"validation.folder": "/v"}))
    assert finding.seen == "listen.certificate is set on broker 1, but not set on broker 2"
