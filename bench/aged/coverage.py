"""Compares the read cases with the three protocols' own tables, so that no new operation is left out."""

from __future__ import annotations

from collections.abc import Iterable
from unittest.mock import Mock

from bench.aged import http_reads, kafka_reads, native_reads
from flyq.gateway.app import Gateway
from flyq.kafka.apis import APIS as KAFKA_APIS
from flyq.protocol.apis import APIS

_REGISTRY_LISTS = ("/registry/schemas", "/registry/subjects")


def _get_routes() -> set[str]:
    routes = Gateway(Mock(), Mock(), Mock(), logins=Mock())._application().router.routes()
    paths = {route.resource.canonical for route in routes if route.method == "GET" and route.resource is not None}
    # The aged history has no schemas, so only the registry's lists have a case. `bench.registry` measures a large one.
    return {path for path in paths if not path.startswith("/registry") or path in _REGISTRY_LISTS}


def _apis_of(cases: Iterable[str]) -> set[str]:
    return {case.partition(":")[0] for case in cases}


def find_mismatches() -> list[str]:
    """Describe each operation that is neither a case nor a write, and each of those that is no operation."""
    native, kafka = {api.name for api in APIS.values()}, {api.title for api in KAFKA_APIS.values()}
    problems = []
    for module, served, known in (
        (native_reads, native, _apis_of(native_reads.CASES) | native_reads.WRITES),
        (kafka_reads, kafka, _apis_of(kafka_reads.CASES) | kafka_reads.WRITES),
        (http_reads, _get_routes(), set(http_reads.CASES)),
    ):
        known |= module.LOGINS
        problems += [f"add {name} to CASES, or to WRITES, in {module.__name__}" for name in sorted(served - known)]
        problems += [f"{module.__name__} lists {name}, which is not served" for name in sorted(known - served)]
    return problems
