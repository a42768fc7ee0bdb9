"""The workloads, in one module per group. Each module has one `bench.runner` provider per system it can measure."""

from __future__ import annotations

from bench.runner import Provider
from bench.workloads import (
    beside,
    beside_outage,
    beside_scale,
    broker,
    cluster_size,
    consume,
    cpu,
    latency,
    log_size,
    memory,
    outage,
    paced,
    produce,
    recovery,
    scale,
    start,
    threads,
)

_MODULES = (
    produce, consume, latency, paced, scale, start, memory, cluster_size, broker, cpu, log_size, recovery, threads,
    outage, beside, beside_scale, beside_outage,
)  # fmt: skip
PROVIDERS: list[Provider] = [provider for module in _MODULES for provider in module.PROVIDERS]
