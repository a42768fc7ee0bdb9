"""The doctor's comparison of the brokers' settings, without I/O."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.cli.doctor.collector import Facts
from flyq.health import codes
from flyq.health.finding import INFO, Finding
from flyq.health.setting_differences import setting_differences


def differences(facts: Facts) -> Iterator[Finding]:
    """Report the settings that should be equal on the brokers, but differ or are set on none."""
    for found in setting_differences(facts.broker_descriptions()):
        yield Finding(INFO, codes.SETTINGS_DIFFER, found.subject, found.observation, found.advice)
