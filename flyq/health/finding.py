"""The result of a check."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

import msgspec

from flyq.health import codes
from flyq.health.codes import ERROR, OK, WARNING
from flyq.model.masking import mask
from flyq.model.names import group_text


class Subject(NamedTuple):
    """What a finding is about. A partition's `name` is its topic's, and so is that of `dead-letters`."""

    kind: Literal["broker", "client", "topic", "partition", "group", "queue", "dead-letters", "transaction"]
    name: str
    partition: int | None = None

    def __str__(self) -> str:
        if self.kind == "partition":
            return f"{self.name}-{self.partition}"
        return f"{'topic' if self.kind == 'dead-letters' else self.kind} {self.name}"


def broker_subject(broker_id: int) -> Subject:
    return Subject("broker", str(broker_id))


def group_subject(group: bytes, *, is_queue: bool = False) -> Subject:
    return Subject("queue" if is_queue else "group", group_text(group))


class Finding(msgspec.Struct):
    """An observation, `seen`, with the code of its runbook entry. The fields from `advice` on default to the code's.

    `subject` is a text if it is not one of the kinds of `Subject`.
    """

    code: str
    subject: Subject | str
    seen: str
    advice: str = ""
    severity: str = ""
    only_noted: bool | None = None

    def __post_init__(self) -> None:
        row = codes.describe(self.code)
        self.severity = self.severity or row.severity
        self.advice = self.advice or ("" if self.is_ok else row.advice)
        self.only_noted = row.only_noted if self.only_noted is None else self.only_noted

    @property
    def what(self) -> str:
        return str(self.subject)

    @property
    def kind(self) -> str:
        return self.subject.kind if isinstance(self.subject, Subject) else ""

    @property
    def is_ok(self) -> bool:
        """Whether the check has passed without advice."""
        return self.severity == OK

    @property
    def is_problem(self) -> bool:
        """Whether the finding needs an operator's attention."""
        return self.severity in (ERROR, WARNING)

    def row(self) -> dict[str, str]:
        """Return the JSON form of `flyq doctor`."""
        texts = {name: mask(getattr(self, name)) for name in ("severity", "code", "what", "seen", "advice")}
        return texts | {"runbook": "" if self.is_ok else codes.runbook(self.code)}

    def reason(self) -> dict[str, Any]:
        """Return the JSON form of `flyq admin cluster health` and of HTTP."""
        return {
            "what": self.what,
            "code": self.code,
            "reason": self.seen,
            "runbook": codes.runbook(self.code),
            "severity": self.severity,
            "advice": "" if self.advice == codes.SEE_RUNBOOK else self.advice,
            "subject": {"kind": self.kind, "name": self.subject.name} if isinstance(self.subject, Subject) else None,
        }


def passed(code: str, subject: Subject | str, seen: str) -> Finding:
    """Report that the problem with this code was looked for, and not found."""
    return Finding(code, subject, seen, severity=OK)


def unknown(code: str, subject: Subject | str, seen: str, advice: str, severity: str = WARNING) -> Finding:
    """Report a missing response, which does not show whether the subject is down or only slow."""
    return Finding(code, subject, f"unknown: {seen}", f"on a slow link, raise --timeout; otherwise {advice}", severity)
