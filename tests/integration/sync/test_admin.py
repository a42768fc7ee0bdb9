"""The blocking admin client."""

from flyq import FlyqError
from flyq.model.messages.core import MetadataRequest
from flyq.protocol import apis


def test_ask_brokers_returns_each_result_or_error(client, topic):
    async def topics(connection):
        response, _ = await connection.start_call(apis.METADATA, MetadataRequest())
        return [each.name for each in response.topics]

    [(broker, names)] = client.admin.ask_brokers(topics).items()
    assert topic in names
    results = client.admin.ask_brokers(topics, [broker, broker + 1])
    assert topic in results[broker] and isinstance(results[broker + 1], FlyqError)
