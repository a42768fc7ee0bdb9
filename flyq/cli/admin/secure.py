"""`flyq admin cluster secure`."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import click

from flyq.cli.common.options import change_options, confirm
from flyq.cli.common.output import TABLE, Column, emit, note
from flyq.model.errors import UsageError
from flyq.program.exit_codes import EXIT_CODES
from flyq.program.runtime import utc_now

if TYPE_CHECKING:
    from flyq.app.offline.secure import SecureResult

_QUESTION = "Require TLS and a login from every client? This cannot be undone."
_COLUMNS = (
    Column("BROKER", "broker", number=True),
    Column("CLIENT", "client"),
    Column("ACTION", "action"),
    Column("CONFIG", "config"),
)


@click.command(epilog=EXIT_CODES)
@click.argument("source", metavar="CONFIG")
@click.option(
    "--brokers",
    "address",
    required=True,
    metavar="ID@HOST[:CLIENT:PEER:RAFT]",
    help="The broker's address for clients and other brokers.  [default ports: those of CONFIG]",
)
@click.option("--dir", "directory", required=True, metavar="DIR", help="Output directory, as for init.")
@click.option(
    "--name", "names", multiple=True, metavar="HOST", help="Additional host name or address that clients use."
)
@click.option("--kafka", is_flag=True, help="Also accept Kafka clients, if the broker does not yet.")
@click.option("--kafka-port", type=click.IntRange(1, 65_535), metavar="PORT", help="Kafka port. Implies --kafka.")
@click.option("--superuser", default="admin", show_default=True, metavar="NAME", help="The superuser to create.")
@change_options
def secure(
    source: str,
    address: str,
    directory: str,
    names: tuple[str, ...],
    kafka: bool,
    kafka_port: int | None,
    superuser: str,
    dry_run: bool,
    yes: bool,
    form: str,
) -> None:
    """Add TLS, logins and ACLs to a stopped single broker.

    Writes the files that init would have written to DIR, and keeps all records, offsets, users and ACLs. CONFIG is the
    broker's flyq.toml, or its data directory if it has none. The data stays where it is.

    From then on, start the broker with DIR/ID/flyq.toml, which has the settings of CONFIG. It can grow without
    stopping: see flyq admin brokers add.

    This cannot be undone. If the command is interrupted, run it again.
    """
    from flyq.app.offline import secure as procedure
    from flyq.host.os_filesystem import OsFileSystem

    if "," in address.strip(", "):
        raise UsageError("--brokers must name only the broker to secure; add others with `flyq admin brokers add`")
    request = procedure.SecureRequest(
        source, directory, address.strip(", "), names, kafka, kafka_port or 0, superuser, os.environ
    )
    result = procedure.secure(OsFileSystem(), request, utc_now(), dry_run=True)
    for warning in result.warnings:
        note(f"flyq: warning: {warning}")
    if result.changed and not dry_run:
        confirm(_QUESTION, yes=yes)
        result = procedure.secure(OsFileSystem(), request, utc_now())
    _print_result(result, os.path.abspath(directory), form, dry_run=dry_run)


def _print_result(result: SecureResult, directory: str, form: str, *, dry_run: bool) -> None:
    config, path = result.file.config(), result.file.path
    row = {
        "broker": config.broker.id,
        "client": result.file.client_address(),
        "action": "secured" if result.changed else "unchanged",
        "config": path,
    }
    document = {"cluster_id": config.broker.cluster_id, "dry_run": dry_run, "dir": directory, "brokers": [row]}
    emit(form, document, [row], _COLUMNS)
    if form != TABLE:
        return
    if dry_run:
        note("nothing was changed")
        return
    note(f"start the broker with flyq serve -c {path}")
    note(f"for a service, copy the files in {os.path.dirname(path)} over its configuration, and give them to its user")
    data_dir = result.file.resolve(config.broker.data_dir)
    note(f"the data stays in {data_dir} on this machine, and the broker needs it; if it moves, change broker.data_dir")
    note(f"commands use --config {directory}/client.toml; applications need a user, ACLs and {directory}/authority.pem")
    note("one broker does not survive the loss of its machine; add two with flyq admin brokers add")
