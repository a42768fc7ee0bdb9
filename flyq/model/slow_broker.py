"""What brokers and commands share about slow and demoted brokers (B13, M21)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from flyq.model.units import short_seconds

if TYPE_CHECKING:
    from flyq.model.messages.cluster import BrokerDescription

Cause: TypeAlias = Literal["", "disk", "cpu", "network"]
"""The likely reason why a broker is slow; empty if it is not."""
OPERATOR: Final = "operator"
AUTOMATIC: Final = "automatic"
SUSPENSION_SECONDS: Final = 3600
"""The usual length of a suspension of automatic demotion (B15). It allows for a rolling restart."""
CANCELLED: Final = "cancelled"
INEFFECTIVE: Final = "ineffective"
"""The reasons for a suspension."""
LAG_SECONDS = 2.5
"""A follower that has not caught up for this long is reported as behind. It is half of replica.lag.time.max (L7)."""


def needs_demoted(healthy_members: int, min_insync: int) -> bool:
    """Return whether an ISR keeps its demoted members. A demotion never leaves records on a single broker (L18)."""
    return healthy_members < max(min_insync, 2)


def suspension_text(broker: BrokerDescription) -> str:
    """Describe the suspension of a broker's automatic demotion, which must have one."""
    why = "an operator has returned it" if broker.suspension == CANCELLED else "a demotion only moved the delay"
    return f"its automatic demotion is suspended for {short_seconds(broker.suspension_ms / 1000)}, because {why}"
