"""Sends requests to the broker at a bootstrap address, and waits for one as Kafka's admin client does.

Every FlyQ broker serves these requests, so the advertised addresses are not needed.
"""

from __future__ import annotations

import asyncio

from flyq.client.cluster.bootstrap import Address
from flyq.kafka.codec import Message
from flyq.kafka.errors import Code
from flyq.kafka.tables.metadata import MetadataRequest
from flyq.kafka_import.source.apis import METADATA, Api, R
from flyq.kafka_import.source.connection import Connection
from flyq.model.errors import FlyqError, NotAvailable
from kafka_tools.errors import kafka_exception
from kafka_tools.output import log
from kafka_tools.settings import Settings

BROKERS_ONLY = MetadataRequest([], allow_auto_topic_creation=False)
_FIRST_DELAY_SECONDS, _MAX_DELAY_SECONDS = 0.05, 1.0
_EXCEPTIONS: dict[int, str] = {
    Code.INVALID_CONFIG: "InvalidConfiguration",
    Code.INVALID_PARTITIONS: "InvalidPartitions",
    Code.INVALID_REPLICATION_FACTOR: "InvalidReplicationFactor",
    Code.INVALID_REQUEST: "InvalidRequest",
    Code.INVALID_TOPIC_EXCEPTION: "InvalidTopic",
    Code.POLICY_VIOLATION: "PolicyViolation",
    Code.REQUEST_TIMED_OUT: "Timeout",
    Code.TOPIC_ALREADY_EXISTS: "TopicExists",
    Code.TOPIC_AUTHORIZATION_FAILED: "TopicAuthorization",
    Code.UNKNOWN_TOPIC_OR_PARTITION: "UnknownTopicOrPartition",
}


class ToolConnection(Connection):
    client_id = "kafka-tools"


class Admin:
    """A context manager that holds at most one connection."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._connection: Connection | None = None
        self._warnings: set[str] = set()

    def __enter__(self) -> Admin:
        return self

    def __exit__(self, *_: object) -> None:
        self._disconnect()

    async def call(self, name: str, api: Api[R], request: Message) -> R:
        """Repeat a request until a broker responds. `name` is the method of Kafka's client, for the timeout's message.

        Raises:
            ToolError: No broker responded in time.
            FlyqError: Waiting cannot help, as after a refused login.
        """
        delay = _FIRST_DELAY_SECONDS
        try:
            async with asyncio.timeout(self.settings.call_timeout):
                while True:
                    try:
                        return await self.call_once(api, request)
                    except FlyqError as error:
                        if not error.retriable:
                            raise
                    await asyncio.sleep(delay)
                    delay = min(2 * delay, _MAX_DELAY_SECONDS)
        except TimeoutError:
            raise kafka_exception("Timeout", f"Timed out waiting for a node assignment. Call: {name}") from None

    async def call_once(self, api: Api[R], request: Message) -> R:
        """Send a request to the first broker that is ready. Raises `FlyqError`."""
        if self._connection is None or not self._connection.is_usable():
            self._disconnect()
            self._connection = await self._connect_to_any()
        try:
            return await self._connection.call(api, request)
        except BaseException:
            self._disconnect()
            raise

    def warn(self, error: FlyqError) -> None:
        """Log a reason for waiting, once."""
        if error.message not in self._warnings:
            self._warnings.add(error.message)
            log("WARN", error.message)

    async def _connect_to_any(self) -> Connection:
        for address in self.settings.bootstrap:
            try:
                return await self._connect(address)
            except FlyqError as error:
                if not error.retriable:
                    raise
                self.warn(error)
        raise NotAvailable("no broker is ready")

    async def _connect(self, address: Address) -> Connection:
        connection = await ToolConnection.open(address, self.settings.security, self.settings.request_timeout)
        try:
            metadata = await connection.call(METADATA, BROKERS_ONLY)
            if not metadata.brokers:
                raise NotAvailable(f"Kafka at {address} lists no brokers; it may still be starting")
        except BaseException:
            connection.close()
            raise
        return connection

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def check(code: int, message: str | None = None) -> None:
    """Raise `ToolError` for an error code in a response."""
    if code:
        name = next((known.name for known in Code if known == code), f"error {code}")
        raise kafka_exception(_EXCEPTIONS.get(code, "Api"), message or name)
