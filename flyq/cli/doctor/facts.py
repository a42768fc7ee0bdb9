"""Collect diagnostics for `flyq doctor`. Requests are independent, so one failure does not hide other results."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any

import msgspec

from flyq.cli.common.leader_reports import LeaderReports, leader_reports
from flyq.cli.common.runtime import Target
from flyq.cli.exporter.snapshot import ClusterPoller, Position, compile_name_filter
from flyq.client.cluster.bootstrap import Address, parse_bootstrap
from flyq.host import accelerator
from flyq.host.clock import SystemClock
from flyq.model.errors import BrokerUnreachable, FlyqError, NotAvailable, UnknownApi
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages.compaction import CompactionInfo
from flyq.model.messages.core import ConfigValue, TopicDescription
from flyq.model.messages.history import GroupTrend, WaitingDeadLetters
from flyq.model.messages.index import IndexInfo
from flyq.model.messages.offset import GroupListing
from flyq.model.messages.transaction import TransactionInfo
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.version import __version__

if TYPE_CHECKING:
    from ssl import SSLContext

    from flyq.client.admin.indexes import BrokerIndex
    from flyq.client.api import Client
    from flyq.client.cluster.connection import Connection

_PROBE_TIMEOUT_SECONDS = 5.0
_REQUEST_TIMEOUT_SECONDS = 12.0
"""Timeout for a request with its retries. Some requests never complete in a cluster without a controller."""


class Probe(msgspec.Struct):
    """The result of connecting to an address: the broker's identity, or an error message and its class name.

    `expected` is the ID of the broker that should respond, or None for any broker.
    """

    address: str
    expected: int | None = None
    broker_id: int | None = None
    cluster_id: str = ""
    version: str = ""
    took_ms: float = 0.0
    error: str = ""
    error_name: str = ""


class BrokerFacts(msgspec.Struct):
    """A broker's diagnostics (`about`), or the error in fetching them.

    The broker's clock is `ahead_ms` ahead of the local clock, plus or minus `unsure_ms`. These field names appear in
    the output of `flyq doctor --bundle`.
    """

    about: b.DescribeBrokerResponse | None = None
    ahead_ms: float = 0.0
    unsure_ms: float = 0.0
    error: str = ""
    error_name: str = ""


class Facts(msgspec.Struct):
    """All collected diagnostics.

    `cluster` is None if the cluster could not be described. `partitions` holds only unhealthy partitions, `lagging`
    only the committed offsets that have lag, and `indexes` only indexes that do not cover their whole log. The integers
    in `brokers`, `raft`, `compaction`, `indexes` and `metrics` are broker IDs. `failed_checks` maps each failed request
    to its error. `accelerator_problem` says why FlyQ's compiled extension is unavailable on this machine, if it is.
    """

    now_ms: int = 0
    version: str = __version__
    bootstrap: list[Probe] = []
    advertised: list[Probe] = []
    cluster: c.DescribeClusterResponse | None = None
    brokers: dict[int, BrokerFacts] = {}
    raft: dict[int, c.DescribeRaftResponse] = {}
    partitions: list[c.PartitionDescription] = []
    topics: list[TopicDescription] = []
    cluster_configs: dict[str, ConfigValue] = {}
    groups: list[GroupListing] = []
    lagging: list[Position] = []
    queues: list[GroupTrend] = []
    dead_letters: list[WaitingDeadLetters] = []
    compaction: list[tuple[int, CompactionInfo]] = []
    indexes: list[tuple[int, IndexInfo]] = []
    metrics: dict[int, str] = {}
    failed_checks: dict[str, str] = {}
    accelerator_problem: str | None = None
    transactions: list[TransactionInfo] = []
    """Only transactions that are open or wait for markers."""


async def collect(target: Target, *, metrics: bool) -> Facts:
    """Collect diagnostics, recording failed requests in the result. Raises `UsageError` for an invalid address."""
    facts = Facts(now_ms=SystemClock().wall_ms(), accelerator_problem=accelerator.UNAVAILABLE)
    seconds = min(_PROBE_TIMEOUT_SECONDS, target.settings.timeout_ms / 1000)
    addresses = parse_bootstrap(target.settings.bootstrap_servers)
    tls = await asyncio.to_thread(target.tls)
    facts.bootstrap = list(await asyncio.gather(*(probe(address, seconds, ssl=tls) for address in addresses)))
    if not any(item.broker_id is not None for item in facts.bootstrap):
        return facts
    try:
        async with target.connect() as client:
            await _query_cluster(client, facts, seconds, tls)
            if metrics:
                await _read_metrics(client, facts)
    except FlyqError as error:
        facts.failed_checks["cluster"] = error.message
    return facts


async def probe(address: Address, seconds: float, expected: int | None = None, ssl: SSLContext | None = None) -> Probe:
    """Connect, complete the handshake and disconnect."""
    loop = asyncio.get_running_loop()
    result, began = Probe(str(address), expected), loop.time()
    try:
        connection = await ClientConnection.open(
            address.host, address.port, client_id="flyq-doctor", ssl=ssl, timeout=seconds
        )
    except FlyqError as error:
        result.error, result.error_name = error.message, type(error).__name__
    else:
        hello = connection.hello
        result.broker_id, result.cluster_id, result.version = hello.broker_id, hello.cluster_id, hello.broker_version
        await connection.aclose()
    result.took_ms = round((loop.time() - began) * 1000, 1)
    return result


async def _query_cluster(client: Client, facts: Facts, seconds: float, tls: SSLContext | None) -> None:
    admin = client.admin
    facts.cluster = await _request_or_default(facts, "cluster", admin.describe_cluster())
    requests: dict[str, tuple[Awaitable[Any], Any]] = {
        "raft": (admin.describe_raft(), {}),
        # `ask_brokers` calls `_describe_broker` once per broker, with a connection to that broker.
        "brokers": (admin.ask_brokers(_describe_broker), {}),
        "partitions": (admin.describe_partitions(unhealthy_only=True), []),
        "topics": (admin.describe_topics(raise_errors=False), {}),
        "configurations": (admin.describe_cluster_configs(), {}),
        "groups": (admin.list_groups(), []),
        "lag of groups": (_lagging_positions(client), []),
        "compaction": (admin.compaction_by_broker(compacted_only=True), {}),
        "indexes": (_indexes(client), []),
    }
    # A broker without a port lacks the listener through which the client connected.
    registered_brokers = [info for info in facts.cluster.brokers if info.port] if facts.cluster is not None else []
    reports = leader_reports(client, dead_letters=True, queues=True)
    responses, facts.advertised, facts.transactions, (facts.dead_letters, facts.queues, errors) = await asyncio.gather(
        asyncio.gather(*(_request_or_default(facts, name, *request) for name, request in requests.items())),
        asyncio.gather(
            *(probe(Address(info.host, info.port), seconds, info.broker_id, tls) for info in registered_brokers)
        ),
        _request_or_default(facts, "transactions", _transactions(client, facts.cluster), []),
        _request_or_default(facts, "queues and dead letters", reports, LeaderReports([], [], {})),
    )
    for broker, error in errors.items():
        if not isinstance(error, UnknownApi):
            facts.failed_checks[f"queues and dead letters of broker {broker}"] = error.message
    raft, brokers, facts.partitions, topics, facts.cluster_configs, facts.groups, facts.lagging, compaction, indexes = (
        responses
    )
    facts.indexes = [(found.broker_id, found.index) for found in indexes if found.index.gap_count]
    facts.topics = list(topics.values())
    for node, status in raft.items():
        if isinstance(status, FlyqError):
            facts.failed_checks[f"raft of broker {node}"] = status.message
        else:
            facts.raft[node] = status
    for broker, response in brokers.items():
        if isinstance(response, FlyqError):
            response = BrokerFacts(error=response.message, error_name=type(response).__name__)
        facts.brokers[broker] = response
    for broker, replicas in compaction.items():
        facts.compaction += [] if isinstance(replicas, FlyqError) else [(broker, item.info) for item in replicas]


async def _request_or_default(facts: Facts, name: str, request: Awaitable[Any], default: Any = None) -> Any:
    try:
        async with asyncio.timeout(_REQUEST_TIMEOUT_SECONDS):
            return await request
    except FlyqError as error:
        facts.failed_checks[name] = error.message
    except TimeoutError:
        facts.failed_checks[name] = f"no response within {_REQUEST_TIMEOUT_SECONDS:g} s"
    return default


async def _lagging_positions(client: Client) -> list[Position]:
    """Return every committed offset that has lag, for all topics and groups, measured as `flyq exporter` does."""
    snapshot = await ClusterPoller(compile_name_filter(".*", "", ".*", "")).poll(client)
    if snapshot.sample.errors:
        raise NotAvailable("; ".join(snapshot.sample.errors))
    return [position for position in snapshot.positions if position.lag]


async def _transactions(client: Client, cluster: c.DescribeClusterResponse | None) -> list[TransactionInfo]:
    """List unfinished transactions. Skip the request if no transactional ids are reported, as with older brokers."""
    if cluster is None or not cluster.transactional_ids:
        return []
    return await client.admin.list_transactions(active_only=True)


async def _indexes(client: Client) -> list[BrokerIndex]:
    return await client.admin.describe_indexes(await client.admin.describe_partitions())


async def _describe_broker(connection: Connection) -> BrokerFacts:
    clock = SystemClock()
    before = clock.wall_ms()
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_SECONDS):
            response, _ = await connection.start_call(apis.DESCRIBE_BROKER, b.DescribeBrokerRequest())
    except TimeoutError:
        raise BrokerUnreachable(f"no response within {_PROBE_TIMEOUT_SECONDS:g} s") from None
    after = clock.wall_ms()
    assert isinstance(response, b.DescribeBrokerResponse)
    return BrokerFacts(response, response.wall_ms - (before + after) / 2, (after - before) / 2)


async def _read_metrics(client: Client, facts: Facts) -> None:
    for broker, text in (await client.admin.ask_brokers(_metrics)).items():
        if isinstance(text, FlyqError):
            facts.failed_checks[f"metrics of broker {broker}"] = text.message
        else:
            facts.metrics[broker] = text


async def _metrics(connection: Connection) -> str:
    try:
        async with asyncio.timeout(_REQUEST_TIMEOUT_SECONDS):
            _, payload = await connection.start_call(apis.DESCRIBE_BROKER, b.DescribeBrokerRequest(metrics=True))
    except TimeoutError:
        raise BrokerUnreachable(f"no response within {_REQUEST_TIMEOUT_SECONDS:g} s") from None
    return bytes(payload).decode("utf-8", "replace")
