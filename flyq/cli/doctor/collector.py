"""Collect diagnostics for `flyq doctor`. Requests are independent, so one failure does not hide other results."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from flyq.cli.common.leader_reports import LeaderReports, leader_reports
from flyq.cli.doctor import log_starts
from flyq.cli.doctor.key_samples import sample_keys
from flyq.cli.doctor.probes import probe, timed_out
from flyq.cli.state.hidden_topics import count_hidden_topics
from flyq.cli.state.snapshot import ClusterPoller, compile_name_filter
from flyq.client.cluster.bootstrap import Address, parse_bootstrap
from flyq.health.client_problems import ClientNotice, client_notices
from flyq.health.facts import BrokerFacts, Cause, Facts, Probe
from flyq.health.reachability import is_alive, is_down
from flyq.host import accelerator
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import BrokerUnreachable, FlyqError, NotAuthorized, NotAvailable
from flyq.model.limits import MIB
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages.clients import ClientProblemsRequest
from flyq.model.messages.core import ApiVersionsRequest, ApiVersionsResponse, TopicDescription
from flyq.model.messages.offset import GroupInfo, GroupListing
from flyq.model.messages.transaction import TransactionInfo
from flyq.model.reports.lag_rows import PartitionLag
from flyq.model.reports.limits import abbreviate
from flyq.net.advice import Advice
from flyq.net.refusals import is_refusal
from flyq.program.runtime import Target
from flyq.protocol import apis
from flyq.security.tls.port_tls import client_certificate
from flyq.version import __version__

if TYPE_CHECKING:
    from ssl import SSLContext

    from flyq.app.config import ClientSection
    from flyq.client.admin.indexes import BrokerIndex
    from flyq.client.api import Client
    from flyq.client.cluster.cluster import Cluster
    from flyq.client.cluster.connection import Connection

_PROBE_TIMEOUT_SECONDS = 5.0
_STEP_SECONDS, _STEPS = 3.0, 4
"""A check may wait for several brokers in turn, but not forever: some never complete without a controller."""
_QUICK_FAILURE_SECONDS = 1.0
"""A connection to the port of a stopped broker is refused well within this time."""
_FENCING_SECONDS, _FENCING_POLL_SECONDS = 5.0, 0.25
"""The cluster fences a stopped broker within this time, even if it must first elect a controller."""
_RECENT_COMMIT_MS = 60_000


def _record_failure(facts: Facts, check: str, error: FlyqError, broker: int | None = None) -> None:
    facts.record_failure(check, error.message, broker, is_denial=_is_denial(error))


def _is_denial(error: FlyqError) -> bool:
    return isinstance(error, NotAuthorized) or is_refusal(error)


async def collect(target: Target, *, metrics: bool) -> Facts:
    """Collect diagnostics, recording failed requests in the result. Raises `UsageError` for an invalid address."""
    facts = Facts(now_ms=SystemClock().wall_ms(), accelerator_problem=accelerator.UNAVAILABLE)
    seconds = target.connect_timeout_ms / 1000
    addresses = parse_bootstrap(target.settings.bootstrap_servers)
    tls = await asyncio.to_thread(target.tls)
    if tls is not None and (certificate := await asyncio.to_thread(client_certificate, tls)) is not None:
        facts.credential_expiries["client certificate"] = certificate.expires_ms
        facts.credential_starts["client certificate"] = await asyncio.to_thread(_certificate_start, certificate.path)
    probes = (probe(address, seconds, ssl=tls, advice=target.advice) for address in addresses)
    facts.bootstrap = list(await asyncio.gather(*probes))
    if not any(item.broker_id is not None for item in facts.bootstrap):
        return facts
    try:
        async with target.connect() as client:
            await _read_credential_expiry(client, target.settings, facts)
            await _query_cluster(client, facts, tls, target.advice)
            facts.client_notices = await _client_notices(client, facts)
            facts.keys = await sample_keys(client._require_open_cluster(), facts.topics)
            if metrics:
                await _read_metrics(client, facts)
    except FlyqError as error:
        _record_failure(facts, "cluster", error)
    return facts


def _certificate_start(file: str) -> int:
    from flyq.security.tls.certificates import start_of_life_ms  # imported late, because cryptography takes 8 MiB

    try:
        return start_of_life_ms(OsFileSystem().read_bytes(file, limit=MIB))
    except (OSError, ValueError):  # the file is being replaced
        return 0


async def _read_credential_expiry(client: Client, settings: ClientSection, facts: Facts) -> None:
    """Repeat the handshake, whose response after a login tells when a FlyQ token or a previous password expires."""
    if not (settings.password or settings.token or settings.token_file):
        return
    cluster = client._require_open_cluster()
    request = ApiVersionsRequest(settings.client_id, __version__, forward=False)
    call = cluster.request_any_broker(apis.API_VERSIONS, request, ApiVersionsResponse)
    response = await _request_or_default(cluster, facts, "credential's expiry", call)
    if response is not None and response.credential_expires_ms:
        kind = "password" if settings.password else "token"
        facts.credential_expiries[kind] = response.credential_expires_ms
        facts.credential_starts[kind] = response.token_created_ms


async def _query_cluster(client: Client, facts: Facts, tls: SSLContext | None, advice: Advice) -> None:
    admin, cluster = client.admin, client._require_open_cluster()
    request_or_default = partial(_request_or_default, cluster, facts)
    facts.cluster = await request_or_default("cluster", admin.describe_cluster())
    seconds = _probe_seconds(cluster, facts)
    # Metadata needs only a login, so the addresses are checked even if the cluster may not be described.
    known = facts.cluster.brokers if facts.cluster is not None else list(cluster.cache.brokers.values())
    probes = [
        cluster.spawn(probe(Address(info.host, info.port), seconds, info.broker_id, tls, advice), "flyq-doctor-probe")
        for info in known
        if info.port  # a broker without a port lacks the listener through which the client connected
    ]
    await _wait_for_fencing(client, facts, probes)
    seconds = _probe_seconds(cluster, facts)
    requests: dict[str, tuple[Awaitable[Any], Any]] = {
        "raft": (admin.describe_raft(), {}),
        # `ask_brokers` calls `_describe_broker` once per broker, with a connection to that broker.
        "brokers": (admin.ask_brokers(partial(_describe_broker, seconds=seconds)), {}),
        "partitions": (admin.describe_partitions(unhealthy_only=True), []),
        "topics": (_topics(client, facts), []),
        "configurations": (admin.describe_cluster_configs(), {}),
        "groups": (_groups(client, facts), []),
        "lag of groups": (_lagging_positions(client, facts), []),
        "compaction": (admin.compaction_by_broker(compacted_only=True), {}),
        "indexes": (_indexes(client), []),
        "log start offsets": (log_starts.collect(admin), []),
    }
    reports = leader_reports(client, dead_letters=True, queues=True)
    responses, facts.advertised, facts.transactions, reported = await asyncio.gather(
        asyncio.gather(*(request_or_default(name, *request) for name, request in requests.items())),
        asyncio.gather(*probes),
        request_or_default("transactions", _transactions(client, facts.cluster), []),
        request_or_default("queues and dead letters", reports, LeaderReports([], [], {})),
    )
    facts.dead_letters, facts.queues, errors, facts.group_partitions = reported[:4]
    facts.consumer_groups, facts.stopped_groups = reported.consumer_groups, reported.stopped_groups
    for broker, error in errors.items():
        _record_failure(facts, "queues and dead letters", error, broker)
    raft, brokers, facts.partitions, facts.topics, facts.cluster_configs, facts.groups, facts.lagging = responses[:7]
    compaction, indexes, facts.undone_deletions = responses[7:]
    facts.indexes = [(found.broker_id, found.index) for found in indexes if found.index.gap_count]
    _record_by_broker(facts, raft, brokers, compaction)


def _probe_seconds(cluster: Cluster, facts: Facts) -> float:
    if facts.cluster is not None and any(info.fenced for info in facts.cluster.brokers):
        cluster.waits_in_full = False  # that broker is down, so the checks that need it would use up the timeout
    return cluster.short_wait(_PROBE_TIMEOUT_SECONDS)


async def _wait_for_fencing(client: Client, facts: Facts, probes: Sequence[asyncio.Task[Probe]]) -> None:
    """Give the cluster time to notice a broker that has just stopped, which it would otherwise report as alive."""
    if not probes:
        return
    done, _ = await asyncio.wait(probes, timeout=_QUICK_FAILURE_SECONDS)
    failed = [result for task in done if (result := task.result()).error and not result.timed_out]
    failed = [result for result in failed if result.cause is not Cause.CONNECTION_LIMIT]
    suspects = [result.expected for result in failed if is_alive(facts.cluster, result.expected)]
    with suppress(TimeoutError, FlyqError):
        async with asyncio.timeout(_FENCING_SECONDS):
            while not all(is_down(facts.cluster, broker) for broker in suspects):
                await asyncio.sleep(_FENCING_POLL_SECONDS)
                facts.cluster = await client.admin.describe_cluster()


def _record_by_broker(
    facts: Facts,
    raft: dict[int, c.DescribeRaftResponse | FlyqError],
    brokers: dict[int, BrokerFacts | FlyqError],
    compaction: dict[int, Any],
) -> None:
    for node, status in raft.items():
        if isinstance(status, FlyqError):
            _record_failure(facts, "raft", status, node)
            facts.raft_timed_out += [node] if timed_out(status) else []
        else:
            facts.raft[node] = status
    for broker, response in brokers.items():
        if not isinstance(response, FlyqError):
            facts.brokers[broker] = response
            continue
        facts.brokers[broker] = BrokerFacts(error=response.message, timed_out=timed_out(response))
        if _is_denial(response):
            _record_failure(facts, "diagnostics", response, broker)
    for broker, replicas in compaction.items():
        if not isinstance(replicas, FlyqError):
            facts.compaction += [(broker, item.info) for item in replicas]
        elif timed_out(replicas) or _is_denial(replicas):
            _record_failure(facts, "compaction", replicas, broker)


def _check_seconds(cluster: Cluster) -> float:
    return _STEPS * max(_STEP_SECONDS, cluster.short_wait(_STEP_SECONDS))


async def _request_or_default(
    cluster: Cluster, facts: Facts, name: str, request: Awaitable[Any], default: Any = None
) -> Any:
    seconds = _check_seconds(cluster)
    try:
        async with asyncio.timeout(seconds):
            return await request
    except FlyqError as error:
        _record_failure(facts, name, error)
    except TimeoutError:
        facts.failed_checks[name] = cluster.explain(f"no response within {seconds:g} s")
    return default


async def _topics(client: Client, facts: Facts) -> list[TopicDescription]:
    """Describe the topics, and record how many are hidden."""
    topics = list((await client.admin.describe_topics(raise_errors=False)).values())
    if facts.cluster is not None:
        facts.hidden_topics = await count_hidden_topics(client.admin, facts.cluster, topics)
    return topics


async def _groups(client: Client, facts: Facts) -> list[GroupListing]:
    """List the groups, and record the clients that wait to join them."""
    groups = await client.admin.list_groups()
    coordinators = {group.coordinator for group in groups if group.members and not group.share}
    facts.waiting_clients = sorted((await client.admin._groups.waiting_clients(coordinators)).items())
    return groups


async def _lagging_positions(client: Client, facts: Facts) -> list[PartitionLag]:
    """Return every position with lag, or with neither a commit nor a known lag, measured as `flyq exporter` does."""
    poller = ClusterPoller(compile_name_filter(".*", "", ".*", ""))
    snapshot = await poller.poll(client)
    if snapshot.sample.errors:
        raise NotAvailable("; ".join(snapshot.sample.errors))
    unknown = {
        f"{it.topic}-{it.partition}": "no leader reported its end"
        for it in snapshot.positions
        if it.lag is None and it.committed >= 0
    }
    unknown |= {str(tp): error.message for tp, error in poller.cache.errors.items() if not _is_denial(error)}
    if denials := {tp.topic: error for tp, error in poller.cache.errors.items() if _is_denial(error)}:
        facts.unreadable_topics = set(denials)
        _record_failure(facts, "age of unread records", denials[min(denials)])
    if unknown:
        facts.failed_checks["lag of groups"] = f"{abbreviate(list(unknown))}: {next(iter(unknown.values()))}"
    facts.unmeasured_groups = sorted(poller.unmeasured)
    lagging = [it for it in snapshot.positions if it.lag or (it.lag is None and it.committed < 0)]
    names = {state.topic_id: state.topic for state in snapshot.sample.states}
    for group in {it.group for it in lagging}:
        _record_readers(facts, snapshot.sample.groups[group], names)
    return lagging


def _record_readers(facts: Facts, group: GroupInfo, topic_names: Mapping[int, str]) -> None:
    facts.owners[group.group] = {
        f"{topic_names[topic_id]}-{partition}": member.member
        for member in group.members
        for topic_id, partition in member.assigned
        if topic_id in topic_names
    }
    last_commit_ms = max((entry.time_ms for entry in group.offsets if not entry.initial), default=0)
    if facts.now_ms - last_commit_ms < _RECENT_COMMIT_MS:
        facts.recently_committed.add(group.group)


async def _transactions(client: Client, cluster: c.DescribeClusterResponse | None) -> list[TransactionInfo]:
    """List unfinished transactions. Skip the request if the cluster reports no transactional ids."""
    if cluster is None or not cluster.transactional_ids:
        return []
    return await client.admin.list_transactions(active_only=True)


async def _client_notices(client: Client, facts: Facts) -> list[ClientNotice]:
    """Ask only the brokers that gave diagnostics. Other findings cover those that are down or deny the request."""
    brokers = [number for number, broker in facts.brokers.items() if broker.about is not None]
    ask = partial(client.admin._executor.send, api=apis.DESCRIBE_CLIENT_PROBLEMS, request=ClientProblemsRequest())
    return client_notices(await client.admin._executor.ask_brokers(ask, brokers))


async def _indexes(client: Client) -> list[BrokerIndex]:
    return await client.admin.describe_indexes(await client.admin.describe_partitions())


async def _describe_broker(connection: Connection, seconds: float = _PROBE_TIMEOUT_SECONDS) -> BrokerFacts:
    clock = SystemClock()
    request = b.DescribeBrokerRequest(settings=True, setting_values=True)
    before = clock.wall_ms()
    try:
        async with asyncio.timeout(seconds):
            response, _ = await connection.start_call(apis.DESCRIBE_BROKER, request)
    except TimeoutError:
        raise BrokerUnreachable(f"no diagnostics arrived within {seconds:g} s", {"timed_out": True}) from None
    after = clock.wall_ms()
    assert isinstance(response, b.DescribeBrokerResponse)
    return BrokerFacts(response, response.wall_ms - (before + after) / 2, (after - before) / 2)


async def _read_metrics(client: Client, facts: Facts) -> None:
    seconds = _check_seconds(client._require_open_cluster())
    for broker, text in (await client.admin.ask_brokers(partial(_metrics, seconds=seconds))).items():
        if isinstance(text, FlyqError):
            _record_failure(facts, "metrics", text, broker)
        else:
            facts.metrics[broker] = text


async def _metrics(connection: Connection, seconds: float) -> str:
    try:
        async with asyncio.timeout(seconds):
            _, payload = await connection.start_call(apis.DESCRIBE_BROKER, b.DescribeBrokerRequest(metrics=True))
    except TimeoutError:
        raise BrokerUnreachable(f"no metrics arrived within {seconds:g} s") from None
    return bytes(payload).decode("utf-8", "replace")
