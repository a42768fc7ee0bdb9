"""The check for clients that keep failing or hold too many connections."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.health.facts import Facts
from flyq.health.finding import Finding


def notices(facts: Facts) -> Iterator[Finding]:
    """Report them as information, because a client must not be able to make the cluster unhealthy."""
    return (notice.finding for notice in facts.client_notices)
