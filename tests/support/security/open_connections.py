"""Connections of both ports that stay open and send single writes and commits, as a client without retries would."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

from flyq.app.broker import Broker
from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.login import Login, open_connection
from flyq.kafka.errors import Code
from flyq.kafka.tables.group_offsets import CommitPartition, CommitTopic, OffsetCommitRequest
from flyq.kafka.tables.handshake import SaslAuthenticateRequest, SaslHandshakeRequest
from flyq.model.errors import AuthenticationFailed, ConnectionLost, FlyqError, error_from_code
from flyq.model.messages import core as m
from flyq.model.messages import offset as o
from flyq.model.messages.authenticate import OAUTHBEARER, AuthenticateRequest
from flyq.protocol import apis
from flyq.records.builder import encode_batch
from tests.support.kafka.listener import raw_client
from tests.support.kafka.requests import NOW, batch, produce_request, produced
from tests.support.security.logins import bearer_message

OK, DENIED, CLOSED = "ok", "denied", "closed"
NO_PRODUCER = (-1, -1, -1)
_NAMES = {
    "NONE": OK,
    "TOPIC_AUTHORIZATION_FAILED": DENIED,
    "GROUP_AUTHORIZATION_FAILED": DENIED,
    "TRANSACTIONAL_ID_AUTHORIZATION_FAILED": DENIED,
    "NotAuthorized": DENIED,
}


class KafkaPort:
    """Each request returns `OK`, `DENIED`, `CLOSED` or the name of another error."""

    async def open(self, broker: Broker, login: Login, stack: AsyncExitStack) -> None:
        self._raw = await stack.enter_async_context(raw_client(broker.kafka_address))
        if login.token:
            await self.log_in(login.token)
        elif login.user:
            await self._authenticate("PLAIN", f"\0{login.user}\0{login.password}".encode())

    async def log_in(self, token: str) -> None:
        await self._authenticate(OAUTHBEARER, bearer_message(token))

    async def _authenticate(self, mechanism: str, data: bytes) -> None:
        assert not (await self._raw.call(SaslHandshakeRequest(mechanism))).error_code
        assert not (await self._raw.call(SaslAuthenticateRequest(data))).error_code

    async def write(self, topic: str, *, size: int = 1, producer=NO_PRODUCER, transaction: str | None = None) -> str:
        data = batch(bytes(size), producer=producer, transactional=transaction is not None)
        request = produce_request(data, topic, transactional_id=transaction)
        return await self._call(request, lambda response: produced(response)[0])

    async def commit(self, topic: str, group: str) -> str:
        request = OffsetCommitRequest(f"{group}-kafka", topics=[CommitTopic(topic, [CommitPartition(0, 1)])])
        return await self._call(request, lambda response: response.topics[0].partitions[0].error_code)

    async def _call(self, request, code_of) -> str:
        try:
            name = Code(code_of(await self._raw.call(request))).name
        except (asyncio.IncompleteReadError, ConnectionError):
            return CLOSED
        return _NAMES.get(name, name)


class NativePort:
    """Like `KafkaPort`. It keeps the id that a topic had at its first use."""

    async def open(self, broker: Broker, login: Login, stack: AsyncExitStack) -> None:
        host, _, port = broker.address.rpartition(":")
        self._connection = await open_connection(Address(host, int(port)), login, client_id="", ssl=None, timeout=30)
        stack.callback(self._connection.abort)
        self._broker, self._topic_ids, self._indexes, self._commits = broker, {}, {}, 0

    async def log_in(self, token: str) -> None:
        await self._connection.start_call(apis.AUTHENTICATE, AuthenticateRequest(OAUTHBEARER, bearer_message(token)))

    def _id(self, topic: str) -> int:
        if topic not in self._topic_ids:
            self._topic_ids[topic] = self._broker.core.image.topic(topic).topic_id
        return self._topic_ids[topic]

    async def write(self, topic: str, *, size: int = 1, producer=NO_PRODUCER, transaction: str | None = None) -> str:
        data = encode_batch([NOW], None, [bytes(size)], producer=producer)
        request = m.ProduceRequest([m.ProducePartition(self._id(topic), 0, len(data))])
        request.transactional_id = transaction and transaction.encode()
        return (await self._call(apis.PRODUCE, request, [data]))[0]

    async def commit(self, topic: str, group: str) -> str:
        self._commits += 1
        offset = o.OffsetCommitPartition(self._id(topic), 0, 1, previous=self._indexes.get((topic, group), 0))
        request = o.OffsetCommitRequest(f"{group}-native".encode(), b"test", 0, self._commits, [offset])
        name, result = await self._call(apis.OFFSET_COMMIT, request, [])
        if name == OK:
            self._indexes[topic, group] = result.index
        return name

    async def _call(self, api, request, payload):
        try:
            [result] = (await self._connection.start_call(api, request, payload))[0].partitions
            if result.error:
                raise error_from_code(result.error, result.message)
        except (AuthenticationFailed, ConnectionLost):
            return CLOSED, None
        except FlyqError as error:
            return _NAMES.get(type(error).__name__, type(error).__name__), None
        return OK, result
