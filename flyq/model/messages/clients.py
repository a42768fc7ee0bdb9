"""Messages that list a broker's clients. Times are durations, so that the brokers' clocks need not agree."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.messages.core import Message, Name

DEFAULT_LIMIT = 100
MAX_LIMIT = 10_000

# -- list_clients (86) ------------------------------------------------------------------------------------


class ListClientsRequest(Message):
    """Asks a broker for its `limit` busiest clients. With `topic`, only their use of that topic counts."""

    topic: Name | None = None
    limit: Annotated[int, Meta(ge=1, le=MAX_LIMIT)] = DEFAULT_LIMIT


class ClientTraffic(Message):
    """A client's writes to one topic, or its reads from it. Rates are averages over the last 30 to 60 seconds.

    Attributes:
        address: The client's `host:port` in the latest transfer.
        idle_ms: The time since that transfer.
        bytes: The total size of the batches, as transferred.
        records: The total of records. Like its rate, it is null for reads.
    """

    topic: str
    address: str = ""
    idle_ms: int = 0
    bytes: int = 0
    bytes_per_second: float = 0.0
    records: int | None = None
    records_per_second: float | None = None


class ClientFailure(Message):
    """An error that a client received `ago_ms` ago. Its text is not kept, because it can quote names and records.

    Attributes:
        name: The name of FlyQ's error class or of Kafka's error code.
        operation: The API or HTTP route, or `connection` if the broker closed the connection.
        topic: The topic, if the error has one and the caller may describe it. It is kept for ten minutes.
    """

    name: str
    operation: str
    ago_ms: int = 0
    topic: str | None = None


class ClientThrottling(Message):
    """The rate `quota` that a client last exceeded, `ago_ms` ago, and the total delay that its requests caused."""

    quota: str
    ago_ms: int = 0
    total_ms: int = 0


class ClientInfo(Message):
    """The connections that have the same user, client id, host, protocol and library.

    Attributes:
        user: The principal, such as `User:ann`.
        protocol: `flyq`, `kafka` or `http`.
        library: With `version`, what the client says that it is. Empty if it does not say.
        brokers: The brokers that it connected to.
        connections: Open connections or, for HTTP, requests in progress.
        total_connections: The same, including those that have ended.
        age_ms: The time since the first of them began.
        left_ms: The time since the last of them ended, or null while there is one.
        writes: The topics that it wrote in the last ten minutes, busiest first.
        reads: The same for the topics from which it received records.
        topics_truncated: A limit has removed topics from `writes` or `reads`.
    """

    user: str
    client_id: str
    host: str
    protocol: str
    library: str
    version: str
    brokers: list[int] = field(default_factory=list)
    connections: int = 0
    total_connections: int = 0
    age_ms: int = 0
    left_ms: int | None = None
    writes: list[ClientTraffic] = field(default_factory=list)
    reads: list[ClientTraffic] = field(default_factory=list)
    topics_truncated: bool = False
    throttling: ClientThrottling | None = None
    last_error: ClientFailure | None = None


class ListClientsResponse(Message):
    """One broker's clients, busiest first.

    Attributes:
        total: The number of matching clients, including those that did not fit.
        overflowed: In the last ten minutes, the broker dropped clients or their topics to limit its memory.
    """

    clients: list[ClientInfo] = field(default_factory=list)
    total: int = 0
    overflowed: bool = False


# -- describe_client_problems (92) ------------------------------------------------------------------------


class ClientProblemsRequest(Message):
    """Asks a broker for its clients that keep failing, and whether it is running out of connections."""


class FailingClient(Message):
    """A client that has been failing for `for_ms`, most recently with `error`.

    `cause` is `login`, `permission`, `size`, `invalid` or `fenced`.
    """

    user: str
    client_id: str
    host: str
    protocol: str
    cause: str
    for_ms: int
    error: ClientFailure


class ClientProblemsResponse(Message):
    """One broker's problems with clients.

    Attributes:
        failing: The clients that have been failing the longest.
        total: Their number, including those that did not fit.
        connections: A description of the largest holder, if the connection limit is near or was recently reached.
    """

    failing: list[FailingClient] = field(default_factory=list)
    total: int = 0
    connections: str = ""
