"""Every option that takes a duration warns about a number without a unit, or refuses it."""

from __future__ import annotations

from collections.abc import Iterator

import click
import pytest

from flyq.cli.root import root

pytestmark = pytest.mark.slow

CASES = {
    "admin brokers demote 1 --cancel --dry-run --suspend 3600": ("seconds", "1h"),
    "admin tokens create nobody --dry-run --expires 3600": ("milliseconds", "3.6s"),
    "admin tokens alter 0123456789abcdef --dry-run --expires 3600": ("milliseconds", "3.6s"),
    "admin groups reset-offsets g t --dry-run --by-duration 120": ("milliseconds", "0.12s"),
    "admin topics list --timeout 90000": ("milliseconds", "1m30s"),
    "top --once --interval 200": ("milliseconds", "0.2s"),
    "exporter --topics ( --interval 200": ("milliseconds", "0.2s"),
}
REFUSED = {"--keep-for", "--overlap"}
OF_WORKERS = {"--batch-wait", "--max-outage", "--handler-timeout", "--shutdown-timeout"}


@pytest.mark.parametrize(("command", "meaning"), CASES.items())
def test_only_the_warning_depends_on_the_unit(flyq, command: str, meaning: tuple[str, str]) -> None:
    unit, understood = meaning
    *words, option, number = command.split()
    plain = flyq(*words, option, number)
    explicit = flyq(*words, option, number + ("s" if unit == "seconds" else "ms"))
    assert plain.err.count(f"flyq: warning: {option} {number} has no unit, so it means {unit};") == 1
    assert f"It was read as {understood}\n" in plain.err
    assert "no unit" not in explicit.err and plain.code == explicit.code


def duration_options(command: click.Command) -> Iterator[str]:
    yield from (option.opts[-1] for option in command.params if option.metavar == "DURATION")
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from duration_options(command.get_command(context, name))


def test_no_option_is_forgotten() -> None:
    warning = {command.split()[-2] for command in CASES}
    assert set(duration_options(root)) == warning | REFUSED | OF_WORKERS
