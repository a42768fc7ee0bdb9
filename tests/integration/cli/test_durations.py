"""Every option that takes a duration refuses a number without a unit."""

from __future__ import annotations

from collections.abc import Iterator

import click
import pytest

from flyq.cli.root import root
from flyq.program.exit_codes import USAGE

pytestmark = pytest.mark.slow

COMMANDS = [
    "admin brokers demote 1 --cancel --dry-run --suspend",
    "admin tokens create nobody --dry-run --expires",
    "admin tokens alter 0123456789abcdef --dry-run --expires",
    "admin groups reset-offsets g t --dry-run --by-duration",
    "admin groups pause g --reason outage --dry-run --for",
    "admin topics list --timeout",
    "admin backup create backups --dry-run --keep-for",
    "admin users rotate-password nobody --dry-run --overlap",
    "top --once --interval",
    "exporter --interval",
    "kubernetes job --tls-dir missing --wait",
    "worker app:handle -t t -g g --batch-size 2 --batch-wait",
    "worker app:handle -t t -g g --max-outage",
    "worker app:handle -t t -g g --handler-timeout",
    "worker app:handle -t t -g g --shutdown-timeout",
    "worker app:handle -t t -g g --backoff",
]


@pytest.mark.parametrize("command", COMMANDS)
def test_a_plain_number_is_refused(flyq, command: str) -> None:
    words = command.split()
    done = flyq(*words, "120", *["topics"] * (words[0] == "kubernetes"))
    assert done.code == USAGE
    assert f"{words[-1]}: 120 needs a unit, as in 120ms" in done.err and "120s" in done.err


def duration_options(command: click.Command) -> Iterator[str]:
    yield from (option.opts[-1] for option in command.params if option.metavar == "DURATION")
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from duration_options(command.get_command(context, name))


def test_no_option_is_forgotten() -> None:
    assert {*duration_options(root), "--backoff"} == {command.split()[-1] for command in COMMANDS}
