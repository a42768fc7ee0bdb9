"""`flyq admin cluster init`: the folders of a new cluster's brokers."""

from __future__ import annotations

import datetime
import os
from typing import TYPE_CHECKING

import click

from flyq.cli.common.options import dry_run_option, format_option
from flyq.cli.common.output import TABLE, Column, emit, note
from flyq.cli.root import EXIT_CODES
from flyq.model.errors import UsageError

if TYPE_CHECKING:
    from flyq.app.new_cluster import Plan


@click.command("init", epilog=EXIT_CODES)
@click.option(
    "--brokers",
    required=True,
    metavar="ID@HOST[:CLIENT:PEER:RAFT],...",
    help="All brokers: 1, 3 or 5.  [default ports: 7171, 7172, 7173]",
)
@click.option("--dir", "folder", required=True, metavar="DIR", help="Where to make it; one folder for each broker.")
@click.option("--cluster-id", default="", metavar="NAME", help="Name of the cluster.  [default: a random one]")
@click.option(
    "--name", "names", multiple=True, metavar="HOST", help="Another name or address by which clients reach the brokers."
)
@click.option("--no-security", is_flag=True, help="Ask nobody who he is: who reaches a broker can do everything.")
@click.option("--insecure", is_flag=True, help="The same where other machines can reach it, in plain text.")
@click.option(
    "--no-peer-tls",
    is_flag=True,
    help="Brokers do not show each other certificates: who reaches their ports can be one.",
)
@dry_run_option
@format_option
def init(
    brokers: str,
    folder: str,
    cluster_id: str,
    names: tuple[str, ...],
    no_security: bool,
    insecure: bool,
    no_peer_tls: bool,
    dry_run: bool,
    form: str,
) -> None:
    """Make the id, the certificates, the first user and the configuration of a new cluster.

    Clients speak TLS and say who they are. DIR/client.toml does so for the user admin, who may do everything: use it
    with --config, and keep it from others.

    Each broker's folder DIR/ID goes to its machine and is started with flyq serve -c DIR/ID/flyq.toml. The key of the
    authority, DIR/authority.key, belongs on none of them: whoever has it can make brokers. Nothing is ever overwritten.
    """
    from flyq.app.new_cluster import check_free, make_plan, write_cluster
    from flyq.host.clock import SystemClock
    from flyq.host.os_filesystem import OsFileSystem

    wanted = [part for part in (part.strip() for part in brokers.split(",")) if part]
    if insecure and not no_security:
        raise UsageError(
            "--insecure is for a cluster that asks nobody who he is: say --no-security too, or leave it out"
        )
    plan = make_plan(
        wanted, cluster_id, peer_tls=not no_peer_tls, security=not no_security, insecure=insecure, names=names
    )
    path, fs = os.path.abspath(folder), OsFileSystem()
    check_free(fs, path, plan)
    if not dry_run:
        now = datetime.datetime.fromtimestamp(SystemClock().wall_ms() / 1000, datetime.UTC)
        write_cluster(fs, path, plan, now)
    _show(plan, path, form, dry_run=dry_run)


def _show(plan: Plan, path: str, form: str, *, dry_run: bool) -> None:
    rows = [
        {
            "broker": broker.member.broker_id,
            "client": broker.client,
            "peer_port": broker.member.port,
            "raft_port": broker.member.raft_port,
            "config": f"{path}/{broker.member.broker_id}/flyq.toml",
        }
        for broker in plan.brokers
    ]
    columns = (
        Column("BROKER", "broker", number=True),
        Column("CLIENT", "client"),
        Column("PEER", "peer_port", number=True),
        Column("RAFT", "raft_port", number=True),
        Column("CONFIG", "config"),
    )
    document = {
        "cluster_id": plan.cluster_id,
        "dry_run": dry_run,
        "dir": path,
        "bootstrap_servers": plan.bootstrap_servers,
        "peer_tls": plan.peer_tls,
        "security": plan.security,
        "brokers": rows,
    }
    emit(form, document, rows, columns)
    if form == TABLE:
        made = f"cluster {plan.cluster_id} is made; clients use --config {path}/client.toml"
        note("nothing was made" if dry_run else made)
