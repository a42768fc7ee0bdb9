"""Each kind of plugin fails in each way after a restart. Only its users are affected, and they recover with it."""

import asyncio
import contextlib
import os
import shutil
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import load_config
from flyq.broker.monitoring import plugins as monitor
from flyq.broker.monitoring.health import not_healthy, not_ready
from flyq.health.facts import BrokerFacts, Facts
from flyq.model.ids import PartitionId
from flyq.replica.maintenance import compactor
from tests.support.cli.doctor import findings
from tests.support.commands import ROOT
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

SETTINGS = {
    "FLYQ_LISTEN__PORT": "0",
    "FLYQ_STORAGE__RESERVE_BYTES": "0",
    "FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS": "100",
    "FLYQ_VALIDATION__TIMEOUT_MS": "60000",
}
SEGMENT = {"segment.bytes": 4096}


class Package:
    """`tests/support/sample_plugins/unreliable.py`, installed in `directory` with an entry point of one kind."""

    def __init__(self, directory: Path, kind: str) -> None:
        self._directory, self._kind = directory, kind
        directory.mkdir()
        shutil.copy(ROOT / "tests/support/sample_plugins/unreliable.py", directory)
        for name in ("first", "second"):
            (directory / f"{name}-1.dist-info").mkdir()
            (directory / f"{name}-1.dist-info/METADATA").write_text(f"Name: {name}\nVersion: 1\n")
        self.fail_by("")

    def fail_by(self, failure: str) -> None:
        group = f"[flyq.{self._kind}]\n"
        self._replace("failure", failure)
        own = f"unreliable = unreliable:{KINDS[self._kind].attribute}\n"
        self._replace("first-1.dist-info/entry_points.txt", group + ("" if failure == "missing" else own))
        # The broken plugin that no topic uses must never matter.
        self._replace("second-1.dist-info/entry_points.txt", f"{group}unused = no_such_module:X\n")

    def _replace(self, name: str, text: str) -> None:
        (self._directory / "new").write_text(text)
        (self._directory / "new").replace(self._directory / name)


@contextlib.contextmanager
def installed(directory: Path, kind: str):
    """Install the package, and make this process forget it afterwards."""
    package = Package(directory, kind)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(directory)
        patch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
        patch.setattr(compactor, "RETRY_SECONDS", 0)
        for registry in monitor._EFFECTS:
            patch.setattr(registry, "_known", dict(registry._known))
            patch.setattr(registry, "_installed", None)
            patch.setattr(registry, "_load_errors", {})
        try:
            yield package
        finally:
            sys.modules.pop("unreliable", None)


class Rig(NamedTuple):
    broker: Broker
    client: flyq.Client
    http: aiohttp.ClientSession
    stack: contextlib.AsyncExitStack

    async def produce(self, topic: str, count: int = 1) -> bool:
        """Write records with the same key, each of which fills a segment. Return whether all were accepted."""
        for _ in range(count):
            async with self.http.post(f"/v1/topics/{topic}/records", json={"key": "k", "value": 4096 * "."}) as reply:
                if reply.status != 200:
                    assert "unreliable" in await reply.text()
                    return False
        return True

    def log(self, topic: str):
        return self.broker.core._partitions.local(PartitionId(self.broker.core.image.topic(topic).topic_id, 0)).log

    def records(self, topic: str) -> int:
        return sum(segment.size for segment in self.log(topic).segments) // 4096

    def assigned(self) -> int:
        groups = self.broker.core.image.groups
        group = groups and groups.group(b"plugged")
        return len(group.owners) if group else 0

    def problems(self) -> list[str]:
        found = not_healthy(self.broker.core.facts())
        assert "task-failing" not in dict(found)
        return [text for code, text in found if code == "plugin-failing"]


@contextlib.asynccontextmanager
async def running(directory: Path):
    async with asyncio.timeout(HANG_SECONDS), contextlib.AsyncExitStack() as stack:
        config = load_config(None, {**SETTINGS, "FLYQ_BROKER__DATA_DIR": str(directory)}, {})[0]
        broker = await stack.enter_async_context(Broker(config))
        client = await stack.enter_async_context(flyq.connect(broker.address))
        http = await stack.enter_async_context(aiohttp.ClientSession(f"http://{broker.address}"))
        yield Rig(broker, client, http, stack)


# -- what the users of each kind of plugin see ------------------------------------------------------------


async def keeps_all_records(rig: Rig) -> None:
    assert await rig.produce("plugged", 3)
    await until(rig.problems)
    assert rig.records("plugged") == 3


async def removes_records(rig: Rig) -> None:
    await until(lambda: rig.records("plugged") < 3)


async def builds_its_index(rig: Rig) -> None:
    await until(lambda: {segment.index_tag for segment in rig.log("plugged").describe().segments} == {"unreliable"})
    assert await rig.produce("plugged")
    assert rig.records("plugged") == 4


async def refuses_records(rig: Rig) -> None:
    assert not await rig.produce("plugged")
    assert rig.records("plugged") == 0


async def accepts_records(rig: Rig) -> None:
    await until(lambda: not any("failed: " not in problem for problem in rig.problems()))  # it has been loaded
    assert await rig.produce("plugged")


async def assigns_all_partitions(rig: Rig) -> None:
    consumer = await rig.stack.enter_async_context(rig.client.consumer("plugged", group_id="plugged"))

    async def consume() -> None:
        async for _ in consumer:
            pass

    task = asyncio.create_task(consume())
    rig.stack.push_async_callback(asyncio.wait, [task])
    rig.stack.callback(task.cancel)
    await until(lambda: rig.assigned() == 2)


async def assigns_one_partition(rig: Rig) -> None:
    await until(lambda: rig.assigned() == 1)


class Kind(NamedTuple):
    attribute: str
    configs: dict[str, str]
    while_failing: Callable[[Rig], Awaitable[None]]
    when_repaired: Callable[[Rig], Awaitable[None]]


COMPACTED = {"cleanup.policy": "compact", "compaction.strategy": "unreliable"}
KINDS = {
    "retention": Kind("RETENTION", {"retention.strategy": "unreliable"}, keeps_all_records, removes_records),
    "compaction": Kind("COMPACTION", COMPACTED, keeps_all_records, removes_records),
    "index-strategy": Kind("INDEX", {"index.strategy": "unreliable"}, keeps_all_records, builds_its_index),
    "partitioner": Kind("Partitioner", {"partitioner": "unreliable"}, refuses_records, accepts_records),
    "validator": Kind("validate", {"validators": "key-required,unreliable"}, refuses_records, accepts_records),
    "assignor": Kind("assign", {}, assigns_all_partitions, assigns_one_partition),
}
CAUSES = {
    "missing": "there is no",
    "error in import": "cannot be loaded: ZeroDivisionError('a mistake')",
    "exit in import": "cannot be loaded: SystemExit(3)",
    "error in construction": "failed: ZeroDivisionError",
    "exit in construction": "failed: SystemExit",
    "error in call": "failed: ZeroDivisionError",
    "exit in call": "failed: SystemExit",
    "wrong result": "returned",
}
CONSTRUCTED_BY_THE_BROKER = ("index-strategy", "partitioner")
"""The other kinds are constructed by their import."""
CASES = [
    (kind, failure)
    for kind in KINDS
    for failure in CAUSES
    if kind in CONSTRUCTED_BY_THE_BROKER or "construction" not in failure
]


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    """Copies a data directory whose topics and group were configured while the plugin worked."""
    root = tmp_path_factory.mktemp("prepared")

    async def copy(kind: str, destination: Path) -> None:
        if not (root / kind).exists():
            with installed(root / f"{kind}-site", kind):
                async with running(root / kind) as rig:
                    plugged = {
                        "num_partitions": 2 if kind == "assignor" else 1,
                        "configs": SEGMENT | KINDS[kind].configs,
                    }
                    plain = {"num_partitions": 1, "configs": SEGMENT | {"retention.bytes": 4096}}
                    await rig.client.admin.create_topics({"plugged": plugged, "plain": plain})
                    if kind == "assignor":
                        await rig.client.admin.alter_group("plugged", {"assignor": "unreliable"})
        shutil.copytree(root / kind, destination)

    return copy


async def assert_reports(rig: Rig, kind: str, *, is_loaded: bool) -> None:
    """A failed call fails no probe, because a record can cause it. In a request, it is only advice."""
    is_advice = is_loaded and kind in ("validator", "partitioner")
    async with rig.http.get("/healthz") as reply:
        assert (reply.status, (await reply.json())["codes"]) == (200 if is_loaded else 503, ["plugin-failing"])
    for query, healthy in (("", is_loaded), ("?lag=1", is_advice)):
        async with rig.http.get(f"/v1/cluster/health{query}") as reply:
            document = await reply.json()
        assert document["healthy"] == healthy
    assert ("plugin-failing" in [notice["code"] for notice in document.get("notices", [])]) == is_advice
    assert bool((await rig.client.admin.describe_health())[1]) != is_loaded
    assert (await rig.client.admin.describe_health(strict=True))[1] == list(rig.problems())
    facts = Facts(brokers={1: BrokerFacts((await rig.client.admin.describe_brokers())[1])})
    assert [it.severity for it in findings(facts) if it.code == "plugin-failing"] == ["info" if is_advice else "error"]


@pytest.mark.parametrize(("kind", "failure"), CASES)
async def test_a_failing_plugin(prepared, tmp_path, kind, failure):
    await prepared(kind, tmp_path / "data")
    with installed(tmp_path / "site", kind) as package:
        package.fail_by(failure)
        async with running(tmp_path / "data") as rig:
            await KINDS[kind].while_failing(rig)
            await until(rig.problems)
            [problem] = rig.problems()
            assert "'unreliable'" in problem
            assert CAUSES[failure] in problem
            assert problem.endswith("group plugged" if kind == "assignor" else "topic plugged")
            assert not not_ready(rig.broker.core.facts())
            await assert_reports(rig, kind, is_loaded=failure != "missing" and "import" not in failure)

            assert await rig.produce("plain", 3)
            await until(lambda: rig.log("plain").log_start_offset > 0)
            async with rig.http.get("/metrics") as metrics:
                assert 'code="plugin-failing"' in await metrics.text()
            if KINDS[kind].while_failing is keeps_all_records:
                assert rig.records("plugged") == 3

            package.fail_by("")
            await KINDS[kind].when_repaired(rig)
            await until(lambda: not rig.problems())


@pytest.mark.parametrize("kind", ["retention", "compaction", "index-strategy", "partitioner", "validator"])
async def test_a_missing_plugin_is_reported_before_it_is_called(prepared, tmp_path, kind):
    await prepared(kind, tmp_path / "data")
    with installed(tmp_path / "site", kind) as package:
        package.fail_by("missing")
        async with running(tmp_path / "data") as rig:
            await until(rig.problems)
            await rig.client.admin.delete_topics(["plugged"])
            await until(lambda: not rig.problems())


@pytest.mark.parametrize("end", ["time", "configuration", "deletion"])
async def test_a_failure_in_a_request_ends_without_another_request(prepared, tmp_path, monkeypatch, caplog, end):
    await prepared("partitioner", tmp_path / "data")
    with installed(tmp_path / "site", "partitioner") as package:
        package.fail_by("error in call")
        async with running(tmp_path / "data") as rig:
            await refuses_records(rig)
            await until(rig.problems)
            assert "a mistake" not in f"{rig.problems()}{caplog.text}", "the message may quote a record"
            if end == "time":
                monkeypatch.setattr(monitor, "WINDOW_SECONDS", 0)
            elif end == "configuration":
                await rig.client.admin.alter_configs("plugged", {"partitioner": "key-hash"})
            else:
                await rig.client.admin.delete_topics(["plugged"])
            await until(lambda: not rig.problems())


async def test_a_strategy_that_fails_only_for_the_metrics_is_tried_again(prepared, tmp_path):
    """Compaction itself does not ask about a log that has only one segment."""
    await prepared("compaction", tmp_path / "data")
    with installed(tmp_path / "site", "compaction") as package:
        package.fail_by("error in call")
        async with running(tmp_path / "data") as rig:
            async with rig.http.get("/metrics") as metrics:
                assert "flyq_disk_free_bytes" in await metrics.text()
            await until(rig.problems)
            package.fail_by("")
            await until(lambda: not rig.problems())
