"""The oldest release whose brokers and clients work with this one, and what to tell the operator of older ones."""

import re

from flyq.model.feature_levels import OPERATOR_ACTIONS_LEVEL

OLDEST_RELEASE = "0.12.0"

LAST_LOW_LEVEL_RELEASE = "0.11.0"
"""The last release that serves below `BASE_LEVEL`. A rolling upgrade from an earlier one must go through it."""

UPGRADE_PROCEDURE = (
    f"upgrade every broker through FlyQ {LAST_LOW_LEVEL_RELEASE} to {OLDEST_RELEASE} first, or start them all with "
    "the new release, a lost one with an empty directory; see docs/operations/upgrades.md"
)

_EARLIER_RELEASES = re.compile(r"0\.([1-9]|10|11)\.0")


def is_too_old(version: str) -> bool:
    """Whether `version` names a release before `OLDEST_RELEASE`. Other programs may send any text, or none."""
    return _EARLIER_RELEASES.fullmatch(version) is not None


def outdated_peer_text(broker_id: int) -> str:
    """Return the error to log when another broker turns out to run a release before `OLDEST_RELEASE`."""
    return (
        f"broker {broker_id} runs a release before FlyQ {OLDEST_RELEASE}, which this broker does not support; "
        f"{UPGRADE_PROCEDURE}"
    )


def needs_upgrade_text(action: str) -> str:
    """Return the message for an operator's action that a broker of the previous release prevents."""
    return f"{action} needs feature level {OPERATOR_ACTIONS_LEVEL}; upgrade every broker first"
