"""The doctor's comparison of the brokers' settings, without I/O."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.cli.doctor.facts import Facts
from flyq.cli.doctor.finding import INFO, Finding
from flyq.model import reasons as codes
from flyq.model.reports.setting_differences import setting_differences, settings_set_nowhere


def differences(facts: Facts) -> Iterator[Finding]:
    """Report in one finding all settings that should be equal on the brokers, but differ.

    Another has those that are equal only because every broker keeps an earlier value.
    """
    if found := setting_differences(facts.broker_descriptions()):
        yield Finding(INFO, codes.SETTINGS_DIFFER, "settings of brokers", found.observation, found.advice)
    if kept := settings_set_nowhere(facts.broker_descriptions()):
        yield Finding(INFO, codes.SETTINGS_DIFFER, "settings that no broker sets", kept.observation, kept.advice)
