"""Compares the settings that brokers report, for `flyq doctor` and the dashboard. No I/O.

A setting is compared among the brokers that report it, so a broker of another release causes no difference.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from flyq.model.masking import mask
from flyq.model.messages.broker import DescribeBrokerResponse, OAuthInfo, SettingInfo
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.setting_text import readable_value
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, field_name

_TOPIC_KEY_OF_DEFAULT = {f"log.{field_name(key)}": key for key in TOPIC_CONFIG_KEYS}
"""The topic setting for which each `log` setting is a broker's default."""
_MAX_VALUE_LENGTH = 200

_BrokersByValue = dict[str, list[str]]


class SettingDifferences(NamedTuple):
    subject: str
    observation: str
    advice: str


def setting_differences(brokers: Mapping[int, DescribeBrokerResponse]) -> list[SettingDifferences]:
    """Describe the settings that differ, and those that are equal only because every broker keeps an earlier value."""
    return [found for found in (_unequal_settings(brokers), _settings_set_nowhere(brokers)) if found]


def _unequal_settings(brokers: Mapping[int, DescribeBrokerResponse]) -> SettingDifferences | None:
    """Describe the settings that should be equal on all brokers but are not, or return None."""
    # Each broker decides itself whether the client may see values, and a change of the ACLs reaches them one by one.
    has_values = all(it.value is not None for response in brokers.values() for it in response.settings.values())
    differing = _differing(
        {
            broker: {key: _text(key, it) if has_values else _identity(it) for key, it in response.settings.items()}
            for broker, response in brokers.items()
        }
    )
    if not differing:
        return None
    describe = _describe if has_values else _describe_without_values
    observation = "; ".join(describe(key, values) for key, values in differing.items())
    advice = "unless a rolling change is in progress, give all brokers the same value, and restart those that change"
    if topic_keys := [_TOPIC_KEY_OF_DEFAULT[key] for key in differing if key in _TOPIC_KEY_OF_DEFAULT]:
        options = " ".join(f"-c {key}=VALUE" for key in topic_keys)
        advice += f"; or override the log settings without a restart: `flyq admin configs alter --cluster {options}`"
    if not has_values:
        advice += "; a login with describe_configs on the cluster sees the values"
    return SettingDifferences("settings of brokers", observation, advice)


def _settings_set_nowhere(brokers: Mapping[int, DescribeBrokerResponse]) -> SettingDifferences | None:
    """Describe the settings that all brokers omit, and for which they keep the same earlier value, or return None."""
    first, *others = [response.settings for response in brokers.values() if response.settings] or [{}]
    kept = [
        f"{key} is {'not set, but not at its default' if it.value is None else _text(key, it)}"
        for key, it in first.items()
        if it.inherited and all(key in other and _identity(other[key]) == _identity(it) for other in others)
    ]
    advice = "set it on every broker, to the value in effect or to the default, and restart them one at a time"
    return SettingDifferences("settings that no broker sets", "; ".join(kept), advice) if kept else None


def oauth_differences(brokers: Mapping[int, DescribeBrokerResponse]) -> dict[str, list[str]]:
    """Return the differences between the `[oauth]` sections of each issuer. The list is empty if there is none."""
    by_issuer: dict[str, dict[int, OAuthInfo]] = {}
    for broker, response in brokers.items():
        for section in response.oauth:
            by_issuer.setdefault(section.issuer, {})[broker] = section
    return {issuer: list(_of_issuer(by_issuer[issuer], sorted(brokers))) for issuer in sorted(by_issuer)}


def _of_issuer(sections: Mapping[int, OAuthInfo], brokers: list[int]) -> Iterator[str]:
    if missing := [str(broker) for broker in brokers if broker not in sections]:
        yield f"broker {abbreviate(missing)} has no section for it, and refuses its tokens"
    for key, values in _differing({broker: section.digests for broker, section in sections.items()}).items():
        yield _describe_without_values(key, values)


def _differing(settings: Mapping[int, Mapping[str, str]]) -> dict[str, _BrokersByValue]:
    by_key: dict[str, _BrokersByValue] = {}
    for broker in sorted(settings):
        for key, value in settings[broker].items():
            by_key.setdefault(key, {}).setdefault(value, []).append(str(broker))
    return {key: values for key, values in by_key.items() if len(values) > 1}


def _describe(key: str, values: _BrokersByValue) -> str:
    first, *others = [f"{mask(text)[:_MAX_VALUE_LENGTH]} on broker {abbreviate(ids)}" for text, ids in values.items()]
    return f"{key} is {first}, but {' and '.join(others)}"


def _describe_without_values(key: str, values: _BrokersByValue) -> str:
    return f"{key} differs between {' and '.join(f'broker {abbreviate(ids)}' for ids in values.values())}"


def _identity(setting: SettingInfo) -> str:
    return f"{setting.digest} {setting.inherited}"


def _text(key: str, setting: SettingInfo) -> str:
    text = readable_value(_TOPIC_KEY_OF_DEFAULT.get(key, key), setting.value)
    if text is None or text.startswith("about"):  # rounded values could look equal
        text = setting.value or "empty"
    return f"not set ({text} is in effect)" if setting.inherited else text
