"""Publishes each row of an outbox once, in order per key.

- The relay always reads the lowest ids and keeps no position, so a row that commits late cannot be missed.
- One FlyQ transaction writes a batch and a checkpoint that names its rows. The rows are deleted after the commit.
- A new relay first fences its predecessor, then deletes the rows of the last checkpoint, and only then reads rows.

A consumer group on the checkpoint topic chooses the active relay. That only saves work: fencing makes two relays safe.
The relay holds no database lock or transaction while it waits for a broker.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator
from uuid import UUID

from flyq.host.clock import SystemClock
from flyq.model import cbor
from flyq.model.errors import (
    AuthenticationFailed,
    ClientClosed,
    FlyqError,
    InvalidRecord,
    NotAuthorized,
    RecordTooLarge,
    TopicExists,
    TransactionAborted,
    UnknownTopic,
    UsageError,
)
from flyq.model.ids import TopicPartition
from flyq.outbox.batching import Batching
from flyq.outbox.rows import Row, Store
from flyq.sync import Client, Producer

_log = logging.getLogger("flyq.outbox")
_clock = SystemClock()

_CHECKPOINT_KEY = b"checkpoint"
_RESTART_SECONDS = 1.0
_TAKEOVER_MS = 10_000
_REJECTIONS = (TransactionAborted, InvalidRecord, NotAuthorized, RecordTooLarge, UnknownTopic)
"""The errors after which a transaction is known not to have committed."""


def run_relay(client: Client, store: Store, *, poll_ms: int = 100, stop: threading.Event | None = None) -> None:
    """Publish rows until stopped, waiting through outages of the brokers and the database.

    Any number of relays may run. One is active, and another takes over if it fails.

    Args:
        client: A client of `flyq.sync`.
        store: A `DjangoStore` or `SqlAlchemyStore`.
        poll_ms: How often to query an empty outbox.
        stop: Set it to end the relay.

    Raises:
        AuthenticationFailed: The client's credentials are wrong.
        NotAuthorized: The user may not use the relay's own topic, group or transactional id.
    """
    stop = stop or threading.Event()
    temporary_errors: tuple[type[Exception], ...] = (FlyqError, *store.errors)
    while not stop.is_set():
        try:
            _run_as_member(client, store, poll_ms, stop)
        except (AuthenticationFailed, ClientClosed, NotAuthorized, UsageError):
            raise
        except temporary_errors as error:
            _log.warning("the outbox relay will retry after %s: %s", type(error).__name__, error)
            store.disconnect()
            stop.wait(_RESTART_SECONDS)


def publish_pending(client: Client, store: Store) -> None:
    """Publish every committed row and return, for example in a test.

    Args:
        client: A client of `flyq.sync`.
        store: A `DjangoStore` or `SqlAlchemyStore`.

    Raises:
        FlyqError: The brokers are unavailable or rejected a row. Unpublished rows stay in the outbox.
    """
    with _publisher(client, store, _prepare(client, store)) as publisher:
        while publisher.publish_batch():
            pass
    if publisher.rejection is not None:
        raise publisher.rejection


def _prepare(client: Client, store: Store) -> str:
    """Create the checkpoint topic, and return its name. The group and the transactional id have the same one."""
    name = f"flyq-outbox-{store.identity().hex[:16]}"
    try:
        client.admin.describe_topics([name])  # an exhausted partition quota refuses even to create an existing topic
    except UnknownTopic:
        with contextlib.suppress(TopicExists):
            client.admin.create_topics(
                {name: {"num_partitions": 1, "configs": {"cleanup.policy": "compact", "segment.bytes": "16MiB"}}}
            )
    return name


def _run_as_member(client: Client, store: Store, poll_ms: int, stop: threading.Event) -> None:
    name = _prepare(client, store)
    client.admin.alter_group(name, {"session.timeout.ms": _TAKEOVER_MS, "heartbeat.interval.ms": _TAKEOVER_MS // 10})
    with client.consumer(name, group_id=name) as member:
        _log.info("joining the relays of %s", name)
        while not stop.is_set():
            member.getmany(timeout_ms=poll_ms)
            if not member.assignment:
                continue
            with _publisher(client, store, name) as publisher:
                _log.info("this relay is now active")
                while member.assignment and not stop.is_set():
                    publisher.batching.unblock_due(_clock.monotonic())
                    member.getmany(timeout_ms=0 if publisher.publish_batch() else poll_ms)


@contextlib.contextmanager
def _publisher(client: Client, store: Store, name: str) -> Iterator[_Publisher]:
    # Entering the producer fences the previous relay, and waits until its last transaction's outcome is readable.
    with client.producer(transactional_id=name) as producer:
        if checkpoint := _last_checkpoint(client, name):
            ids, tokens = cbor.decode(checkpoint)
            store.delete(ids, [UUID(bytes=token) for token in tokens])
        yield _Publisher(producer, store, name)


def _last_checkpoint(client: Client, topic: str) -> bytes | None:
    partition = TopicPartition(topic, 0)
    with client.consumer(topic) as reader:
        return next((record.value for record in reader.backwards(1, partition)), None)


class _Publisher:
    def __init__(self, producer: Producer, store: Store, checkpoint_topic: str) -> None:
        self._producer = producer
        self._store = store
        self._checkpoint_topic = checkpoint_topic
        self.batching = Batching()
        self.rejection: FlyqError | None = None

    def publish_batch(self) -> bool:
        """Return whether there were rows. After an exception, only a new publisher can know what was published."""
        batching = self.batching
        rows = self._store.oldest(batching.limit, batching.blocked_topics, batching.blocked_keys)
        if not rows:
            return False
        started = _clock.monotonic()
        try:
            self._commit(rows)
        except _REJECTIONS as error:
            if isinstance(error, TransactionAborted) and error.details.get("retriable"):
                raise
            batching.aborted()
            if len(rows) == 1:
                self._block(rows[0], error)
        else:
            batching.committed(len(rows), _clock.monotonic() - started)
            self._store.delete([row.id for row in rows], [row.token for row in rows])
        return True

    def _commit(self, rows: list[Row]) -> None:
        checkpoint = cbor.encode([[row.id for row in rows], [row.token.bytes for row in rows]])
        with self._producer.transaction():
            self._producer.send(self._checkpoint_topic, checkpoint, key=_CHECKPOINT_KEY, partition=0)
            for row in rows:
                headers = [(name, value) for name, value in cbor.decode(row.headers)]
                self._producer.send(row.topic, row.value, key=row.key, headers=headers)

    def _block(self, row: Row, error: FlyqError) -> None:
        self._commit([])  # raises if the checkpoint failed, not the row
        cause = error.__cause__ or error
        whole_topic = isinstance(cause, UnknownTopic | NotAuthorized)
        self.batching.block(row, _clock.monotonic(), whole_topic=whole_topic)
        self.rejection = error
        _log.error(
            "row %d of flyq_outbox cannot be published to %s, and later rows of its %s wait for it: %s",
            row.id, row.topic, "topic" if whole_topic else "key", cause,
        )  # fmt: skip
