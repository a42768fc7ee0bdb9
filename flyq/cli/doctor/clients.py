"""The check of `flyq doctor` for clients that keep failing or hold too many connections. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.cli.doctor.collector import Facts
from flyq.health.finding import INFO, Finding


def notices(facts: Facts) -> Iterator[Finding]:
    """Report them as information, because a client must not be able to make the cluster unhealthy."""
    for notice in facts.client_notices:
        yield Finding(INFO, notice.code, notice.what, notice.reason, notice.advice)
