"""`flyq admin quotas`: limits per user, client id or address."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

import click

from flyq.cli.common.exit_codes import EXIT_CODES
from flyq.cli.common.options import confirm, dry_run_option, format_option, parse_configs, target_options, yes_option
from flyq.cli.common.output import JSON, Column, emit, emit_json
from flyq.cli.common.runtime import Target, run_async
from flyq.model.errors import UsageError
from flyq.model.security import QUOTA_LIMITS
from flyq.model.units import parse_size

if TYPE_CHECKING:
    from flyq.client.options import QuotaLimits

subject_argument = click.argument("subject", metavar="SUBJECT")


@click.group(epilog=EXIT_CODES)
def quotas() -> None:
    """Manage quotas for users, client ids and addresses.

    SUBJECT is User:NAME, User:* (default per user), anonymous, address:ADDRESS, address:NETWORK or address:*
    (default per address). Rates can also be set for default (each user, and anonymous), client:ID, client:*
    (default per client id), and pairs such as User:NAME/client:ID.
    """


@quotas.command("list", epilog=EXIT_CODES)
@format_option
@target_options
def list_quotas(target: Target, form: str) -> int:
    """List quotas."""

    async def work() -> dict[str, dict[str, int]]:
        async with target.connect() as client:
            return await client.admin.describe_quotas()

    rows = [
        {"subject": subject, "limit": limit, "value": value, "meaning": QUOTA_LIMITS.get(limit, "")}
        for subject, limits in run_async(work()).items()
        for limit, value in limits.items()
    ]
    columns = (
        Column("SUBJECT", "subject"),
        Column("LIMIT", "limit"),
        Column("VALUE", "value", number=True),
        Column("MEANING", "meaning"),
    )
    emit(form, {"quotas": rows}, rows, columns)
    return 0


@quotas.command("alter", epilog=EXIT_CODES)
@subject_argument
@click.option(
    "-l",
    "--limit",
    "pairs",
    multiple=True,
    metavar="LIMIT=NUMBER",
    help="Set a limit. Sizes can have units, such as 10MiB.",
)
@click.option("--remove", "removed", multiple=True, metavar="LIMIT", help="Remove a limit.")
@dry_run_option
@format_option
@target_options
def alter_quota(
    target: Target, subject: str, pairs: tuple[str, ...], removed: tuple[str, ...], dry_run: bool, form: str
) -> int:
    """Set or remove a subject's limits.

    Limits: bytes_in_per_second, bytes_out_per_second, requests_per_second, connections, partitions, producer_ids,
    groups.
    """
    if not pairs and not removed:
        raise UsageError("no changes specified; pass -l LIMIT=NUMBER or --remove LIMIT")
    limits = {name: parse_size(value) for name, value in parse_configs(pairs).items()}
    return _alter(target, subject, limits, removed, form, dry_run=dry_run)


@quotas.command("delete", epilog=EXIT_CODES)
@subject_argument
@dry_run_option
@yes_option
@format_option
@target_options
def delete_quota(target: Target, subject: str, dry_run: bool, yes: bool, form: str) -> int:
    """Delete all limits of a subject."""
    confirm(f"Delete all limits of {subject}?", yes=yes or dry_run)
    return _alter(target, subject, {}, tuple(QUOTA_LIMITS), form, dry_run=dry_run)


def _alter(
    target: Target, subject: str, limits: Mapping[str, int], removed: tuple[str, ...], form: str, *, dry_run: bool
) -> int:
    async def work() -> dict[str, int]:
        async with target.connect() as client:
            return await client.admin.alter_quota(subject, cast("QuotaLimits", limits), removed, validate_only=dry_run)

    document: dict[str, Any] = {"subject": subject, "limits": run_async(work())}
    if form == JSON:
        emit_json(document)
    else:
        shown = ", ".join(f"{name}={value}" for name, value in document["limits"].items())
        print(f"{subject}: {'would have ' if dry_run else ''}{shown or 'no limits'}")
    return 0
