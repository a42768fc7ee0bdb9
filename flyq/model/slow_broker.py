"""What brokers and commands share about slow and demoted brokers (B13, M21)."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

from flyq.model import reasons

Cause: TypeAlias = Literal["", "disk", "cpu", "network"]
"""The likely reason why a broker is slow; empty if it is not."""
OPERATOR: Final = "operator"
AUTOMATIC: Final = "automatic"


def needs_demoted(healthy_members: int, min_insync: int) -> bool:
    """Return whether an ISR keeps its demoted members. A demotion never leaves records on a single broker (L18)."""
    return healthy_members < max(min_insync, 2)


def slow_broker_notices(broker_id: int, cause: str, demoted: str) -> list[tuple[str, str]]:
    """Return the code and text of each notice. `demoted` is `OPERATOR`, `AUTOMATIC` or empty."""
    command, notices = f"flyq admin brokers demote {broker_id}", []
    if cause:
        resource = "CPU" if cause == "cpu" else cause
        text = f"the broker is much slower than the others, probably because of its {resource}"
        if demoted == AUTOMATIC:
            text += "; it is demoted until it recovers"
        elif not demoted:
            text += f"; writes wait for it until `{command}` or the setting broker.auto_demote demotes it"
        notices.append((reasons.SLOW_BROKER, text))
    if demoted == OPERATOR:
        notices.append((reasons.BROKER_DEMOTED, f"an operator has demoted the broker; `{command} --cancel` returns it"))
    return notices
