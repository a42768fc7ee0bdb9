"""Describes this broker's process, disk, clock, certificates and health."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Executor
from typing import NamedTuple

import msgspec

from flyq import _build
from flyq.broker.monitoring.compared_settings import settings_in_effect
from flyq.broker.monitoring.health import HealthFacts, failures, notices
from flyq.broker.monitoring.process_monitor import ProcessMonitor
from flyq.broker.retention_defaults import RetentionDefaults
from flyq.broker.services.context import LogContext
from flyq.broker.settings import BrokerSettings
from flyq.host import accelerator, process
from flyq.model.limits import MIB
from flyq.model.messages.broker import (
    DescribeBrokerRequest,
    DescribeBrokerResponse,
    LatencyInfo,
    OAuthInfo,
    ReasonInfo,
    SettingInfo,
)
from flyq.model.request import Reply, ServiceRequest
from flyq.net.registry import ConnectionRegistry
from flyq.security.authn.oauth import Provider
from flyq.security.authn.principal_rules import PrincipalRule
from flyq.telemetry.cells import HistogramCell
from flyq.telemetry.exposition import within_size
from flyq.version import __version__

MAX_METRICS_BYTES = 2 * MIB
"""The size limit of the metrics text in a response. `/metrics` has no such limit."""
_MAX_TEXT = 1000


class _ProcessStats(NamedTuple):
    open_files: int
    open_files_limit: int
    resident_bytes: int
    filesystem: str


class BrokerDescriber:
    """Handles the describe_broker request. Its blocking system calls run in a worker thread."""

    def __init__(
        self,
        context: LogContext,
        cluster_id: str,
        settings: BrokerSettings,
        defaults: RetentionDefaults,
        registry: ConnectionRegistry,
        facts: Callable[[], HealthFacts],
        metrics: Callable[[], Awaitable[bytes]],
        threads: Executor,
        monitor: ProcessMonitor,
    ) -> None:
        """`metrics` renders all metrics as text."""
        self._context = context
        self._cluster_id = cluster_id
        self._settings = settings
        self._defaults = defaults
        self._registry = registry
        self._health_facts = facts
        self._render_metrics = metrics
        self._threads = threads
        self._monitor = monitor
        self._started_ms = context.wall_ms()

    async def describe(self, request: ServiceRequest[DescribeBrokerRequest]) -> Reply[DescribeBrokerResponse]:
        context, settings = self._context, self._settings
        include_metrics = request.message.metrics
        metrics = within_size(await self._render_metrics(), MAX_METRICS_BYTES) if include_metrics else b""
        loop = asyncio.get_running_loop()
        stats = await loop.run_in_executor(self._threads, self._read_process_stats)
        certificates = await loop.run_in_executor(self._threads, settings.certificates)
        image, facts = context.image(), self._health_facts()
        broker = image.brokers.get(context.broker_id)
        return Reply(
            DescribeBrokerResponse(
                broker_id=context.broker_id,
                cluster_id=self._cluster_id,
                version=__version__,
                python=process.python_version(),
                event_loop=type(loop).__module__.partition(".")[0],
                incarnation=broker.incarnation if broker is not None else 0,
                started_ms=self._started_ms,
                wall_ms=context.wall_ms(),
                # `level` is the highest feature level that this broker supports; `feature_level` is the one in use.
                level=broker.level if broker is not None else 1,
                feature_level=image.feature_level,
                filesystem=stats.filesystem,
                disk_free=-1 if facts.disk_free is None else facts.disk_free,
                disk_total=-1 if facts.disk_total is None else facts.disk_total,
                disk_full=facts.disk_full,
                disk_reserve=facts.disk_reserve,
                open_files=stats.open_files,
                open_files_limit=stats.open_files_limit,
                resident_bytes=stats.resident_bytes,
                connections=len(self._registry.connections),
                encrypted=settings.peers_encrypted,
                exposed=settings.exposed,  # whether remote clients can connect without encryption
                fsync=latency(context.metrics.fsync),
                loop_lag=latency(context.metrics.loop_lag),
                recent_fsync=latency(self._monitor.recent_fsync.read()),
                recent_loop_lag=latency(self._monitor.recent_loop_lag.read()),
                certificates=list(certificates),
                reasons=[ReasonInfo(code, text[:_MAX_TEXT]) for code, text in failures(facts)],
                accelerator=accelerator.ENABLED,  # whether the compiled extension is in use
                expired=context.metrics.topics_with_expired_records(),
                compiled_core=_build.COMPILED_CORE,
                oauth=[oauth_info(provider) for provider in settings.oauth],
                address_warnings=list(settings.address_warnings),
                notices=[msgspec.structs.replace(it, text=it.text[:_MAX_TEXT]) for it in notices(facts)],
                settings=self._compared_settings(request.message, image.configs),
            ),
            (metrics,) if metrics else (),
        )

    def _compared_settings(
        self, message: DescribeBrokerRequest, cluster_defaults: Mapping[str, str]
    ) -> dict[str, SettingInfo]:
        if not message.settings:
            return {}
        return settings_in_effect(self._settings, self._defaults, cluster_defaults, with_values=message.setting_values)

    def _read_process_stats(self) -> _ProcessStats:
        count, limit = process.open_files()
        return _ProcessStats(count, limit, process.resident_bytes(), process.filesystem_of(self._settings.data_dir))


def oauth_info(provider: Provider) -> OAuthInfo:
    """The digests are compared across releases, so their encoding must not change. Paths may differ by broker."""
    settings = {
        "audience": sorted(set(provider.audience)),
        "principals": [_compared_parts(rule) for rule in provider.rules],
        "jwks_url": provider.jwks_url,
        "clock_skew_ms": provider.clock_skew_ms,
        "audience_claim": provider.audience_claim,
        "allow_unverified_email": provider.allow_unverified_email,
    }
    digests = {name: hashlib.sha256(msgspec.json.encode(value)).hexdigest()[:16] for name, value in settings.items()}
    return OAuthInfo(provider.issuer, digests)


def _compared_parts(rule: PrincipalRule) -> tuple[object, ...]:
    parts = (rule.field, rule.before, rule.star, rule.after, rule.user)
    return (*parts, "has") if rule.is_membership else parts


def latency(cell: HistogramCell) -> LatencyInfo:
    count = sum(cell.counts)
    if not count:
        return LatencyInfo()
    p50, p99 = (_quantile(cell.bounds, cell.counts, quantile) for quantile in (0.5, 0.99))
    return LatencyInfo(count, round(cell.total / count * 1e6), p50, p99)


def _quantile(bounds: Sequence[float], counts: Sequence[int], quantile: float) -> int:
    """Return the upper bound of the quantile's bucket in microseconds (twice the last bound for the +Inf bucket)."""
    rank, seen = quantile * sum(counts), 0
    for bound, count in zip(bounds, counts, strict=False):
        seen += count
        if seen >= rank:
            return round(bound * 1e6)
    return round(bounds[-1] * 2e6)
