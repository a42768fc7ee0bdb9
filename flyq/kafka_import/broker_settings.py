"""Lists the settings of Kafka's brokers, and finds the offset retention that imported groups need."""

from __future__ import annotations

import re
from collections.abc import Iterable

from flyq.kafka.config_names import KAFKA_NAMES
from flyq.kafka_import.report import Omission, Report
from flyq.kafka_import.source import apis
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.configs import BROKER, read_settings
from flyq.metadata.image.group_configs import NUMERIC_CONFIGS, RETENTION_MS
from flyq.model.errors import FlyqError

_OFFSET_RETENTION = "offsets.retention.minutes"
_DEFAULT_RETENTION_MS, _, _MAX_RETENTION_MS = NUMERIC_CONFIGS[RETENTION_MS]
_DEPLOYMENT = re.compile(
    r"(advertised|broker|controller|inter\.broker|listener|metadata|node|process|replica|sasl|security|socket|ssl"
    r"|zookeeper|offsets\.topic|transaction\.state|share\.coordinator\.state)\.|listeners$|log\.dirs?$|.*\.threads\b"
)
"""The settings of Kafka's own addresses, logins, processes and internal topics, which mean nothing in FlyQ."""
_TOPIC_DEFAULTS = {"log.retention.hours", "log.retention.minutes", "log.roll.hours", *KAFKA_NAMES[BROKER].values()}
_FLYQ_SETTINGS = {"auto.create.topics.enable": "kafka.auto_create_topics", "num.partitions": "kafka.num_partitions"}


async def read_broker_settings(source: Source, report: Report) -> int | None:
    """Add the settings to the report, and return the result of `plan_broker_settings`. Copying does not need them."""
    found: set[tuple[str, str]] = set()
    try:
        for broker, settings in (await read_settings(source, BROKER, list(map(str, source.brokers)))).items():
            if isinstance(settings, FlyqError):
                raise apis.named(f"broker {broker}", settings)
            found |= {(key, setting.value) for key, setting in settings.items()}
    except FlyqError as error:
        report.warn(
            f"broker settings may be missing from the list: {error.message}; if {_OFFSET_RETENTION} is over 7 days, "
            f"set {RETENTION_MS} with `flyq admin groups alter`"
        )
    retention_ms, omissions = plan_broker_settings(found)
    report.omissions += omissions
    return retention_ms


def plan_broker_settings(settings: Iterable[tuple[str, str]]) -> tuple[int | None, list[Omission]]:
    """Take the values that are not Kafka's defaults. Return an offset retention above FlyQ's default, and the list."""
    retention_ms, omissions = None, []
    for key, value in sorted(settings):
        if _DEPLOYMENT.match(key):
            continue
        reason = "FlyQ keeps its own configuration"
        if key in _FLYQ_SETTINGS:
            reason = f"set {_FLYQ_SETTINGS[key]} in FlyQ's configuration"
        elif key in _TOPIC_DEFAULTS:
            reason = "new topics get FlyQ's default; change it with `flyq admin configs alter --cluster`"
        elif key == _OFFSET_RETENTION and value.isdecimal() and int(value) * 60_000 > _DEFAULT_RETENTION_MS:
            retention_ms = max(retention_ms or 0, min(int(value) * 60_000, _MAX_RETENTION_MS))
            reason = "only imported consumer groups get it; for others, set limits.offsets_retention_ms"
        omissions.append(Omission("broker setting", f"{key}={value}", reason))
    return retention_ms, omissions
