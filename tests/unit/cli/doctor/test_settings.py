"""The finding of `flyq doctor` for settings that differ between brokers."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from flyq.app.config import load_config
from flyq.app.config_comparison import compared_settings
from flyq.broker.monitoring.compared_settings import digest, settings_in_effect
from flyq.broker.settings import BrokerSettings
from flyq.health.codes import INFO
from flyq.health.facts import BrokerFacts, Facts
from flyq.health.finding import Finding
from flyq.health.report import DOCTOR, STRICT_DOCTOR, report
from flyq.model.limits import OFFSETS_RETENTION_MS
from flyq.model.messages.broker import SettingInfo
from tests.support.cli.doctor import about

_Settings = dict[str, SettingInfo]


def setting(value: str, inherited: bool = False) -> SettingInfo:
    return SettingInfo(digest(value), value, inherited)


def findings(*brokers: _Settings | None) -> list[Finding]:
    """None stands for a broker that has not responded."""
    described = [None if settings is None else about(settings=settings) for settings in brokers]
    facts = Facts(brokers={number: BrokerFacts(it) for number, it in enumerate(described, 1)})
    return [finding for finding in report(facts, DOCTOR).findings if finding.code == "settings-differ"]


def configured(flags: dict[str, Any]) -> _Settings:
    config, _ = load_config(None, {}, flags)
    return {key: setting(value) for key, value in compared_settings(config).items()}


def test_one_finding_names_each_setting_with_its_brokers_and_values() -> None:
    usual = configured({}) | {"log.retention_ms": setting("2592000000")}
    other = configured({"kafka.num_partitions": 6}) | {"log.retention_ms": setting("604800000")}
    [finding] = findings(usual, other, usual)
    assert finding.seen == (
        "kafka.num_partitions is 1 on broker 1, 3, but 6 on broker 2; "
        "log.retention_ms is 30d on broker 1, 3, but 7d on broker 2"
    )
    assert finding.advice.endswith("`flyq admin configs alter --cluster -c retention.ms=VALUE`")
    assert finding.severity == INFO and not STRICT_DOCTOR.fails(finding)


def test_only_log_settings_can_be_overridden_for_the_cluster() -> None:
    [finding] = findings(configured({}), configured({"broker.follower_reads": True}))
    assert "configs alter" not in finding.advice


def test_an_omitted_setting_is_named_with_the_value_in_effect() -> None:
    own, inherited = ({"log.retention_ms": setting("2592000000", flag)} for flag in (False, True))
    [finding] = findings(own, inherited)
    assert finding.seen == "log.retention_ms is 30d on broker 1, but not set (30d is in effect) on broker 2"


def test_a_value_that_all_brokers_keep_without_setting_it_is_named() -> None:
    inherited = {"log.cleanup_policy": setting("", True), "log.segment_ms": setting("5")}
    [finding] = findings(inherited, None, inherited)
    assert finding.seen == "log.cleanup_policy is not set (empty is in effect)" and not STRICT_DOCTOR.fails(finding)


def test_sizes_that_round_to_the_same_text_differ() -> None:
    [finding] = findings(*({"log.segment_bytes": setting(size)} for size in ("1073741825", "1073741827")))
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


def reported(
    flags: dict[str, Any], *, with_values: bool = True, overridden: str = "", inherited: dict[str, str] | None = None
) -> _Settings:
    """Return what a broker that runs with these settings reports."""
    config, _ = load_config(None, {}, flags)
    own = config.topic_defaults()
    settings = BrokerSettings("data", topic_defaults=own, compared_settings=compared_settings(config))
    offsets_ms = 2 * OFFSETS_RETENTION_MS if inherited else OFFSETS_RETENTION_MS
    defaults: Any = SimpleNamespace(values=own | (inherited or {}), offsets_retention_ms=offsets_ms)
    return settings_in_effect(settings, defaults, {overridden: "1"}, with_values=with_values)


@pytest.mark.parametrize(
    ("key", "first", "second"),
    [
        ("log.retention_ms", "30d", 2_592_000_000),
        ("log.retention_ms", "7d", None),
        ("log.segment_bytes", "512MiB", 536_870_912),
        ("log.cleanup_policy", "compact,delete", "delete, compact"),
        ("listen.session_ms", "2h", "7200000"),
        ("storage.remote_url", "s3://bucket/flyq", "S3://bucket/flyq/"),
    ],
)
def test_one_value_can_be_written_in_several_ways(key: str, first: object, second: object) -> None:
    assert findings(reported({key: first}), reported({key: second})) == []


def test_a_broker_reports_what_it_has_inherited() -> None:
    [finding] = findings(reported({}), reported({}, inherited={"retention.ms": "2592000000"}))
    retention, offsets = finding.seen.split("; ")
    assert retention == "log.retention_ms is 7d on broker 1, but not set (30d is in effect) on broker 2"
    assert offsets.startswith("limits.offsets_retention_ms is ") and offsets.endswith("is in effect) on broker 2")


def test_a_default_of_the_cluster_ends_the_finding() -> None:
    flags = {"log.segment_ms": "1d"}
    assert len(findings(reported({}), reported(flags))) == 1
    assert findings(reported({}, overridden="segment.ms"), reported(flags, overridden="segment.ms")) == []


def test_without_values_the_finding_names_the_setting_and_the_brokers() -> None:
    flags = {"storage.remote_url": "s3://private/flyq"}
    withheld = reported(flags, with_values=False)
    assert "private" not in str(withheld)
    assert findings(withheld, reported(flags)) == []
    [finding] = findings(withheld, reported(flags), reported({}))
    assert finding.seen == "storage.remote_url differs between broker 1, 2 and broker 3"
    assert "describe_configs" in finding.advice
    [finding] = findings(*({"log.retention_ms": SettingInfo("same", None, flag)} for flag in (False, True)))
    assert finding.seen == "log.retention_ms differs between broker 1 and broker 2"


def test_the_tls_settings_of_a_listener_are_compared() -> None:
    def with_listener(**settings: object) -> _Settings:
        flags = {f"listeners.public.{key}": value for key, value in {"port": 9000, **settings}.items()}
        return configured({"listen.certificate": "/c.pem", "listen.key": "/k.pem", **flags})

    [finding] = findings(with_listener(), with_listener(tls=False), with_listener(client_authority="/ca.pem"))
    assert finding.seen.split("; ") == [
        "listeners.public.tls is true on broker 1, 3, but false on broker 2",
        "listeners.public.client_authority is not set on broker 1, but set on broker 3",
    ]
