"""The findings of `flyq doctor` for what its credentials do not let it check. They do no I/O."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from flyq.cli.doctor.facts import Facts
from flyq.cli.doctor.finding import INFO, WARNING, Finding
from flyq.model import reasons as codes

_MISSING_ACL = re.compile(r"(?P<principal>\S+) may not (?P<operation>\w+) (?:cluster.*|topic (?P<topic>\S+))")
"""A denial that an ACL would lift. One that is due to a token's scopes starts with "this token of"."""
_OTHER_CREDENTIALS = "pass --config with an administrator's client.toml"


def not_permitted(facts: Facts) -> Iterator[Finding]:
    """Report each missing permission once, with the checks that need it."""
    for denial, checks in sorted(facts.denied.items()):
        advice = _OTHER_CREDENTIALS
        if found := _MISSING_ACL.fullmatch(denial):
            resource = f"--topic {shlex.quote(found['topic'])}" if found["topic"] else "--cluster"
            advice += f", or run flyq admin acls create {shlex.quote(found['principal'])} -o {found['operation']}"
            advice += f" {resource}"
        observation = f"not permitted: {denial}; not checked: {', '.join(sorted(checks))}"
        yield Finding(WARNING, codes.DIAGNOSTICS_UNAVAILABLE, "permissions", observation, advice)
    if facts.hidden_topics:
        observation = f"not permitted: {facts.hidden_topics} topic(s) were not checked, for lack of describe on them"
        yield Finding(INFO, codes.DIAGNOSTICS_UNAVAILABLE, "permissions", observation, _OTHER_CREDENTIALS)
