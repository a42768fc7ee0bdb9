"""A transactional worker in its own process, so that it can be killed or paused. It runs until its client gives up.

    python -m tests.chaos.transactions.worker KIND BOOTSTRAP TRANSACTIONAL_ID JOURNAL [SETTING ...]

The kind is also the worker's group and client id.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import itertools
import logging
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition

import flyq
from flyq.model import errors
from tests.chaos.transactions.check import Attempt
from tests.chaos.transactions.journal import INPUT, Journal
from tests.chaos.tuning import Tuning

NATIVE_KINDS = ("native-blocks", "native-run")
KAFKA_KIND = "kafka-transactions"
KINDS = (*NATIVE_KINDS, KAFKA_KIND)
SESSION_MS = 6000
GAVE_UP = 3
"""The exit code after an error that faults can cause, such as fencing. Any other exit is a violation."""
_ABORT_EVERY = 5
_FIRST_ABORT = 2
_OPEN_SECONDS = 0.3
"""How long a transaction stays open after its writes, so that most faults find one. It also limits the load."""
_EXPECTED = (errors.FencedProducer, errors.OutcomeUnknown)
_log = logging.getLogger("worker")


class DeliberateAbort(Exception):
    """Raised after an attempt's sends."""


async def _send(producer: flyq.Producer, attempt: Attempt) -> None:
    for topic, partition, key, value in attempt.writes:
        await producer.send(topic, value.encode(), key=key and key.encode(), partition=partition)


async def _blocks(consumer: flyq.Consumer, producer: flyq.Producer, journal: Journal, max_inputs: int) -> None:
    """Process each poll in a `producer.transaction()` block."""
    for number in itertools.count(1):
        while not (polled := await consumer.getmany(timeout_ms=1000, max_records=max_inputs)):
            pass
        inputs = [(record.partition, record.offset) for records in polled.values() for record in records]
        attempt = journal.begin(inputs, aborts=number % _ABORT_EVERY == _FIRST_ABORT)
        transaction = producer.transaction()
        try:
            async with transaction:
                transaction.add_offsets(consumer)
                await _send(producer, attempt)
                await producer.flush()
                await asyncio.sleep(_OPEN_SECONDS)
                if attempt.outcome == "aborted":
                    raise DeliberateAbort
        except DeliberateAbort:
            pass
        except errors.TransactionAborted as error:
            _log.info("%s: %s", attempt.name, error)
        finally:
            if transaction.state in ("committed", "aborted"):
                journal.end(attempt, transaction.state)


async def _run(consumer: flyq.Consumer, producer: flyq.Producer, journal: Journal) -> None:
    """Use `consumer.run`, which does not report outcomes. The output of a failed handler must never appear."""
    numbers = itertools.count(1)

    async def handle(record: flyq.ConsumerRecord) -> None:
        aborts = next(numbers) % (4 * _ABORT_EVERY) == 0
        await _send(producer, journal.begin([(record.partition, record.offset)], aborts=aborts))
        if aborts:
            raise DeliberateAbort

    retry = flyq.Retry(attempts=1000, backoff="10ms..1s")
    await consumer.run(handle, ordering="partition", retry=retry, exactly_once=producer)


async def connect(bootstrap: str, client_id: str, tuning: Tuning) -> flyq.Client:
    """Wait for the brokers. Restarting the process instead would take CPU time from their recovery."""
    while True:
        client = flyq.connect(bootstrap, client_id=client_id, **tuning.client)
        try:
            await client.start()
        except errors.BrokerUnreachable:
            await client.aclose()
            await asyncio.sleep(0.5)
        else:
            return client


async def _native(kind: str, bootstrap: str, transactional_id: str, journal: Journal, tuning: Tuning) -> None:
    producing = {"transaction_timeout_ms": tuning.transaction_timeout_ms, **tuning.producer}
    consuming = {"auto_offset_reset": "earliest", "enable_auto_commit": False, **tuning.consumer}
    async with (
        contextlib.aclosing(await connect(bootstrap, kind, tuning)) as client,
        client.producer(transactional_id=transactional_id, **producing) as producer,
        client.consumer(INPUT, group_id=kind, **consuming) as consumer,
    ):
        if kind == "native-run":
            await _run(consumer, producer, journal)
        else:
            await _blocks(consumer, producer, journal, tuning.transaction_inputs)


def _retried(call: Callable[[], None]) -> None:
    while True:
        try:
            return call()
        except KafkaException as error:
            if error.args[0].code() == KafkaError._TIMED_OUT:
                # librdkafka can wait for ever for a coordinator that has left the cluster, so restart, as an
                # application would. If the brokers are at fault, the next worker is stuck too.
                _log.info("gave up: %r", error)
                os._exit(GAVE_UP)
            if not error.args[0].retriable():
                raise


class KafkaWorker:
    """The consume-transform-produce loop of confluent-kafka, which uses the original protocol."""

    def __init__(self, group: str, bootstrap: str, transactional_id: str, journal: Journal, tuning: Tuning) -> None:
        common = {"client.id": group, "bootstrap.servers": bootstrap, "reconnect.backoff.max.ms": 1000}
        producer = {"transactional.id": transactional_id, "transaction.timeout.ms": tuning.transaction_timeout_ms}
        consumer = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        self._producer = Producer(common | producer)
        self._consumer = Consumer(common | consumer | {"session.timeout.ms": SESSION_MS, "heartbeat.interval.ms": 1000})
        self._journal = journal
        self._max_inputs = tuning.transaction_inputs
        self._inputs: list[tuple[int, int]] = []
        self._membership = b""

    def run(self) -> None:
        _retried(lambda: self._producer.init_transactions(30))
        self._consumer.subscribe([INPUT], on_assign=self._assigned, on_revoke=lambda *_: self._inputs.clear())
        for number in itertools.count(1):
            self._poll()
            attempt = self._journal.begin(self._inputs, aborts=number % _ABORT_EVERY == _FIRST_ABORT)
            if not self._transact(attempt):
                _retried(lambda: self._producer.abort_transaction(30))
                self._journal.end(attempt, "aborted")
                self._rewind()

    def _assigned(self, consumer: Consumer, _: object) -> None:
        # After its session expires, librdkafka's metadata names no member, and a broker cannot fence that (T6).
        self._membership = consumer.consumer_group_metadata()

    def _poll(self) -> None:
        self._inputs = []
        while len(self._inputs) < self._max_inputs:
            record = self._consumer.poll(0 if self._inputs else 1)
            if record is None:
                if self._inputs:
                    return
            elif error := record.error():
                if error.fatal():
                    raise KafkaException(error)
                _log.info("%s", error)
            else:
                self._inputs.append((record.partition(), record.offset()))

    def _transact(self, attempt: Attempt) -> bool:
        """Return whether the transaction committed. If not, it must be aborted."""
        producer = self._producer
        offsets = [TopicPartition(INPUT, partition, offset + 1) for partition, offset in dict(attempt.inputs).items()]
        producer.begin_transaction()
        try:
            for topic, partition, key, value in attempt.writes:
                producer.produce(topic, value, key=key, partition=partition)
            producer.flush(30)
            _retried(lambda: producer.send_offsets_to_transaction(offsets, self._membership, 30))
            time.sleep(_OPEN_SECONDS)
            if attempt.outcome == "aborted":
                return False
            _retried(lambda: producer.commit_transaction(30))
        except KafkaException as error:
            if error.args[0].fatal():
                raise
            _log.info("%s: %s", attempt.name, error)
            return False
        self._journal.end(attempt, "committed")
        return True

    def _rewind(self) -> None:
        for position in self._consumer.committed(self._consumer.assignment(), 30):
            if position.error:
                raise KafkaException(position.error)
            if position.offset < 0:
                position.offset = OFFSET_BEGINNING
            self._consumer.seek(position)


def main(kind: str, bootstrap: str, transactional_id: str, path: str, *settings: str) -> None:
    """Run the worker. Exits without closing a Kafka client, which could wait for the brokers."""
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1, chain=True)  # log the stacks, even inside a C call, and then exit
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    journal, tuning = Journal(Path(path), kind), Tuning(settings)
    try:
        if kind == KAFKA_KIND:
            KafkaWorker(kind, bootstrap, transactional_id, journal, tuning).run()
        else:
            asyncio.run(_native(kind, bootstrap, transactional_id, journal, tuning))
    except (KafkaException, errors.FlyqError) as error:
        if isinstance(error, errors.FlyqError) and not (error.retriable or isinstance(error, _EXPECTED)):
            raise
        _log.info("gave up: %r", error)
        os._exit(GAVE_UP)


if __name__ == "__main__":
    main(*sys.argv[1:])
