"""The findings of `flyq doctor` for what its credentials do not let it check. They do no I/O."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from flyq.cli.doctor.collector import Facts
from flyq.health import codes
from flyq.health.finding import INFO, WARNING, Finding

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
        yield Finding(severity, codes.DIAGNOSTICS_UNAVAILABLE, "permissions", observation, _advice(denial))
    if facts.hidden_topics:
        observation = f"not permitted: {facts.hidden_topics} topic(s) were not checked, for lack of describe on them"
        yield Finding(INFO, codes.DIAGNOSTICS_UNAVAILABLE, "permissions", observation, _OTHER_CREDENTIALS)


def _advice(denial: str) -> str:
    if not (found := _MISSING_ACL.fullmatch(denial)):
        return f"correct the credentials, or {_OTHER_CREDENTIALS}"
    resource = f"--topic {shlex.quote(found['topic'])}" if found["topic"] else "--cluster"
    acl = f"{shlex.quote(found['principal'])} -o {found['operation']} {resource}"
    return f"{_OTHER_CREDENTIALS}, or run flyq admin acls create {acl}"
