"""The findings for what could not be checked. A missing fact is never taken for a healthy one."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from flyq.health import codes
from flyq.health.codes import INFO, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding

_MISSING_ACL = re.compile(r"(?P<principal>\S+) may not (?P<operation>\w+) (?:cluster.*|topic (?P<topic>\S+))")
"""A denial that an ACL would lift. One that is due to a token's scopes starts with "this token of"."""
_MORE_THAN_DESCRIBE = re.compile(r"(?:this token of )?\S+ may not (?!describe )\w+ .*")
_OTHER_CREDENTIALS = "pass --config with an administrator's client.toml"


def not_permitted(facts: Facts) -> Iterator[Finding]:
    """Report each missing permission once, with the checks that need it.

    A login for monitoring needs only `describe`, so a check that needs more is skipped without a problem.
    """
    for denial, checks in sorted(facts.denied.items()):
        observation = f"not permitted: {denial}; not checked: {', '.join(sorted(checks))}"
        severity = INFO if _MORE_THAN_DESCRIBE.fullmatch(denial) else WARNING
        if "cluster" in checks:
            severity = WARNING
            observation += "; so it is unknown whether the cluster is healthy, or survives the loss of a broker"
        yield Finding(codes.DIAGNOSTICS_UNAVAILABLE, "permissions", observation, _advice(denial), severity)
    if facts.hidden_topics:
        observation = f"not permitted: {facts.hidden_topics} topic(s) were not checked, for lack of describe on them"
        yield Finding(codes.DIAGNOSTICS_UNAVAILABLE, "permissions", observation, _OTHER_CREDENTIALS, INFO)


def _advice(denial: str) -> str:
    if not (found := _MISSING_ACL.fullmatch(denial)):
        return f"correct the credentials, or {_OTHER_CREDENTIALS}"
    resource = f"--topic {shlex.quote(found['topic'])}" if found["topic"] else "--cluster"
    acl = f"{shlex.quote(found['principal'])} -o {found['operation']} {resource}"
    return f"{_OTHER_CREDENTIALS}, or run flyq admin acls create {acl}"


def failed_checks(facts: Facts) -> Iterator[Finding]:
    """Report the checks whose requests failed. Skip denials and unresponsive brokers, which have findings."""
    advice = "resolve the other findings and check again"
    # `broker.about` holds the broker's diagnostics. It is None if the broker did not return them.
    unresponsive = tuple(f" of broker {number}" for number, broker in facts.brokers.items() if broker.about is None)
    for subject, reason in sorted(facts.failed_checks.items()):
        if not subject.endswith(unresponsive) and reason not in facts.denied:
            yield Finding(codes.DIAGNOSTICS_UNAVAILABLE, subject, f"could not be checked: {reason}", advice)
