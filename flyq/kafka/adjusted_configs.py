"""Adjusts the topic settings in a Kafka request to FlyQ's ranges, and logs the adjustments that were stored."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from flyq.model.settings.kafka_ranges import adjust_setting
from flyq.model.settings.tiered_config import TIERED_DEFAULTS

_log = logging.getLogger("flyq.kafka")


class AdjustedConfigs:
    """`values` are the settings to store for `topic`, or as the cluster's defaults if that is None."""

    def __init__(self, topic: str | None, requested: Mapping[str, str], *, has_store: bool) -> None:
        self._topic = topic
        self._warnings: list[str] = []
        self.values: dict[str, str] = {}
        for key, text in requested.items():
            if has_store and topic is not None and key in TIERED_DEFAULTS:
                self.values[key] = text
                continue
            self.values[key], warning = adjust_setting(key, text, for_topic=topic is not None)
            if warning:
                self._warnings.append(f"{key}={text.strip()[:30]} {warning}")

    def warn(self) -> None:
        """Call this once the change is made, so that a refused request logs nothing. A response cannot warn."""
        if self._warnings:
            subject = "the cluster's topic defaults" if self._topic is None else f"topic {self._topic}"
            _log.warning("%s: %s", subject, "; ".join(self._warnings))
