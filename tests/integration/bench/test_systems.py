"""The benchmark's downloads, latency measurement and configuration of other systems, without starting those."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from bench.headline.latency import measure_latency
from bench.stats import latency_ms, percentile
from bench.systems.kafka import Kafka, server_properties
from bench.systems.programs import Unavailable, cached, need_program, run
from bench.systems.system import DeliveryCallback, Send

pytestmark = pytest.mark.slow


@pytest.fixture
def bare_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine without programs, and an empty cache."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("FLYQ_BENCH_CACHE", str(tmp_path / "cache"))
    return tmp_path


def test_a_missing_program_is_named_with_its_package(bare_machine: Path) -> None:
    with pytest.raises(Unavailable, match="no `java` on PATH; on Debian, install openjdk"):
        Kafka.install()
    with pytest.raises(Unavailable, match="no `mvn`"):
        need_program("mvn", "maven")


def test_an_incomplete_download_is_repeated(bare_machine: Path) -> None:
    calls = []

    def fetch(directory: Path) -> None:
        assert not list(directory.iterdir())
        (directory / "half").touch()
        calls.append(directory)
        if len(calls) == 1:
            run(["/bin/sh", "-c", "echo no such host >&2; exit 6"], directory)

    with pytest.raises(Unavailable, match="no such host"):
        cached("thing", fetch)
    assert cached("thing", fetch) == cached("thing", fetch) == bare_machine / "cache" / "thing"
    assert len(calls) == 2


def test_percentiles_are_nearest_ranks() -> None:
    ordered = [float(n) for n in range(1, 1001)]
    assert [percentile(ordered, fraction) for fraction in (0.5, 0.99, 0.999, 1.0)] == [500, 990, 999, 1000]
    assert percentile([7.0], 0.999) == 7
    assert latency_ms([0.002, 0.001])["p50"] == 1.0


class FakeSystem:
    """Acknowledges and delivers each record at once, optionally with another value."""

    def __init__(self, replacement: bytes = b"") -> None:
        self._replacement = replacement
        self._receivers: list[Callable[[bytes], None]] = []

    @asynccontextmanager
    async def receiver(self, on_record: Callable[[bytes], None]) -> AsyncIterator[None]:
        self._receivers.append(on_record)
        yield

    @asynccontextmanager
    async def sender(self) -> AsyncIterator[Send]:
        def send(value: bytes, on_delivery: DeliveryCallback) -> None:
            on_delivery(None)
            for on_record in self._receivers:
                on_record(self._replacement or value)

        yield send


async def test_latency_is_measured_to_the_acknowledgement_or_to_the_consumer() -> None:
    system, corrupting = FakeSystem(), FakeSystem(bytes(100))
    sample = await measure_latency(system.sender(), None, 20)
    assert list(sample) == ["p50", "p99", "p99.9"]
    assert 0 < sample["p50"] < 2
    assert (await measure_latency(system.sender(), system.receiver, 20))["p50"] > 0
    with pytest.raises(RuntimeError, match="was not sent"):
        await measure_latency(corrupting.sender(), corrupting.receiver, 20)


def test_kafka_brokers_vote_with_each_other(tmp_path: Path) -> None:
    properties = server_properties(1, [(1001, 1002), (2001, 2002), (3001, 3002)], tmp_path)
    assert properties["controller.quorum.voters"] == "1@127.0.0.1:1002,2@127.0.0.1:2002,3@127.0.0.1:3002"
    assert properties["node.id"] == 2
    assert properties["listeners"] == "PLAINTEXT://127.0.0.1:2001,CONTROLLER://127.0.0.1:2002"
