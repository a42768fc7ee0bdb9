"""mypy rejects a handler that is registered for the wrong request or response type."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

HEADER = """\
from flyq.broker.services import audit, quotas
from flyq.broker.services.metadata import describe_metadata
from flyq.broker.services.operations import ServiceOperation, _bind
from flyq.model.messages import core as m
from flyq.security.authz.permissions import SUPERUSER
"""
FUNCTION, METHOD = "_bind(describe_metadata, d.cluster)", "d.fetch.fetch"
ACCEPTED = [("Metadata", "Metadata", FUNCTION), ("Fetch", "Fetch", METHOD)]
REJECTED = [
    ("Produce", "Metadata", FUNCTION),
    ("Metadata", "Produce", FUNCTION),
    ("Produce", "Fetch", METHOD),
    ("Fetch", "Produce", METHOD),
    ("Metadata", "Metadata", "_bind(describe_metadata, d.logs)"),
]


def test_handlers_are_checked_against_their_operations() -> None:
    declarations = [
        f'ServiceOperation("x", m.{request}Request, m.{response}Response, lambda d: {handler}, '
        "SUPERUSER, quotas.RATES, audit.DENIALS_ONLY)"
        for request, response, handler in ACCEPTED + REJECTED
    ]
    program = HEADER + "\n".join(declarations)
    command = [sys.executable, "-m", "mypy", "--config-file=", "--strict", "--follow-imports=silent", "-c", program]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False).stdout
    first = HEADER.count("\n") + len(ACCEPTED) + 1
    lines = {int(line) for line in re.findall(r"<string>:(\d+): error", output)}
    assert lines == set(range(first, first + len(REJECTED))), output
