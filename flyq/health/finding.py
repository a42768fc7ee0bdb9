"""A doctor finding: severity, observation and suggested fix."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from flyq.health.codes import SETTINGS_DIFFER, runbook
from flyq.model.masking import mask

OK, INFO, WARNING, ERROR = "ok", "info", "warning", "error"
SEVERITIES = (ERROR, WARNING, INFO, OK)
"""Most severe first. Only errors and warnings count as problems."""


class Finding(NamedTuple):
    """The result of a check. `code` names a runbook entry, `what` the subject, and `seen` the observation."""

    severity: str
    code: str
    what: str
    seen: str
    advice: str = ""

    @property
    def is_ok(self) -> bool:
        """Whether the check has passed without advice."""
        return self.severity == OK

    @property
    def is_problem(self) -> bool:
        """Whether the finding needs an operator's attention."""
        return self.severity in (ERROR, WARNING)

    def fails(self, strict: bool) -> bool:
        """Return whether the finding changes the exit code. Advice does so only if `strict`."""
        if self.code == SETTINGS_DIFFER:  # it must not stop a script that changes a setting one broker at a time
            return False
        return self.is_problem or (strict and self.severity == INFO)

    def row(self) -> dict[str, str]:
        texts = {name: mask(text) for name, text in self._asdict().items()}
        return {**texts, "runbook": "" if self.is_ok else runbook(self.code)}


def unknown(code: str, what: str, seen: str, advice: str) -> Finding:
    """Report a missing response, which does not show whether the subject is down or only slow."""
    return Finding(WARNING, code, what, f"unknown: {seen}", f"on a slow link, raise --timeout; otherwise {advice}")


def by_severity(findings: Iterable[Finding]) -> list[Finding]:
    return sorted(findings, key=lambda finding: SEVERITIES.index(finding.severity))
