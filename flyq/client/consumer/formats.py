"""Reads in the stored format when a valid Kafka record does not fit FlyQ's, for example with over 1,000 headers."""

from __future__ import annotations

from itertools import accumulate, pairwise
from typing import TypeVar

from msgspec.structs import replace

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.model.messages.core import FetchRequest, FetchResponse
from flyq.model.messages.lookup import LookupRequest, LookupResponse
from flyq.protocol.apis import Api
from flyq.records.header import ALL_FORMATS

R = TypeVar("R", FetchResponse, LookupResponse)


async def request_records(
    cluster: Cluster, connection: Connection, api: Api, request: FetchRequest | LookupRequest, response_type: type[R]
) -> tuple[R, list[memoryview]]:
    """Like `Cluster.request`, but return the batches of each result separately.

    The request is repeated if only the stored format can hold the records.
    """
    response, payload = await cluster.request(connection, api, request, response_type)
    if any(result.details and result.details.get("valid") for result in response.partitions):
        response, payload = await cluster.request(connection, api, replace(request, formats=ALL_FORMATS), response_type)
    positions = accumulate((result.size for result in response.partitions), initial=0)
    return response, [payload[start:end] for start, end in pairwise(positions)]
