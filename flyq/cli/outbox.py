"""`flyq outbox`: publish the records that an application stored in its database."""

from __future__ import annotations

import logging
import os
import signal
import sys
from typing import TYPE_CHECKING

import click

from flyq.cli.common.exit_codes import EXIT_CODES
from flyq.cli.common.options import target_options
from flyq.cli.common.runtime import Target
from flyq.model.errors import UsageError

if TYPE_CHECKING:
    from flyq.outbox.rows import Store


@click.group(epilog=EXIT_CODES)
def outbox() -> None:
    """Publish the transactional outbox of a Django or SQLAlchemy application."""


@outbox.command(epilog=EXIT_CODES)
@click.option("--database", metavar="ALIAS", help="The database in Django's settings.  [default: default]")
@click.option("--database-url", metavar="URL", help="The SQLAlchemy URL of the database.  [env var: DATABASE_URL]")
@click.option(
    "--poll-ms",
    type=click.IntRange(1, 60_000),
    default=100,
    show_default=True,
    help="How often to query an empty outbox.",
)
@target_options
def relay(target: Target, database: str | None, database_url: str | None, poll_ms: int) -> int:
    """Publish each row once, in order per key, until stopped.

    Uses Django if DJANGO_SETTINGS_MODULE is set and --database-url is not given. Any number of relays may run: one is
    active, and another takes over if it fails.
    """
    from flyq import sync
    from flyq.outbox import run_relay

    store = _store(database, database_url)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    logging.getLogger("flyq.outbox").setLevel(logging.INFO)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # stopping is safe at any point
    client = sync.connect(target.settings.bootstrap_servers, **target.options())
    try:
        run_relay(client, store, poll_ms=poll_ms)
    finally:
        client.close()
    return 0


def _store(alias: str | None, url: str | None) -> Store:
    try:
        if url is None and os.environ.get("DJANGO_SETTINGS_MODULE"):
            return _django_store(alias or "default")
        if alias is not None:
            raise UsageError("--database needs DJANGO_SETTINGS_MODULE, and cannot be combined with --database-url")
        if url := url or os.environ.get("DATABASE_URL"):
            return _sqlalchemy_store(url)
    except ImportError as error:
        raise UsageError(f"cannot open the database: {error}") from error
    raise UsageError("no database: set DJANGO_SETTINGS_MODULE or DATABASE_URL, or pass --database-url")


def _django_store(alias: str) -> Store:
    import django

    from flyq.outbox.django import DjangoStore

    sys.path.insert(0, os.getcwd())
    django.setup()
    return DjangoStore(alias)


def _sqlalchemy_store(url: str) -> Store:
    from sqlalchemy import create_engine
    from sqlalchemy.exc import ArgumentError

    from flyq.outbox.sqlalchemy import SqlAlchemyStore

    try:
        return SqlAlchemyStore(create_engine(url, hide_parameters=True))
    except (ArgumentError, ValueError):  # the message could quote the password
        raise UsageError(
            "the database URL is invalid; expected postgresql+psycopg://USER@HOST/NAME or similar"
        ) from None
