"""A temporary three-broker cluster for failover tests."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from datetime import timedelta
from typing import Any

from flyq.client.api import Client
from flyq.host.temporary import temporary_directory
from flyq.model.errors import FlyqError, UnknownPartition, UsageError
from flyq.testing.cluster import LocalCluster
from flyq.testing.helpers import TIMEOUT_SECONDS, AsyncHelpers, ConditionNotMet, Helpers, blocking, require_name
from flyq.testing.loop_thread import LoopThread
from flyq.testing.settings import as_environment, broker_settings

_BROKER_IDS = (1, 2, 3)
_REJOIN_SECONDS = 60.0
_LOG_LINES = 100


class AsyncClusterHelpers(AsyncHelpers):
    """The awaitable form of the helpers of `FlyqCluster`."""

    def __init__(self, thread: LoopThread[None]) -> None:
        super().__init__(lambda: list(self._running().values()))
        self._thread = thread
        self._cluster: LocalCluster | None = None

    async def leader(self, topic: str, partition: int = 0, *, timeout: float | timedelta = TIMEOUT_SECONDS) -> int:
        """Wait until a partition has a leader that is neither killed nor paused.

        Args:
            topic: The topic name.
            partition: The partition number.
            timeout: The maximum wait in seconds.

        Returns:
            The leader's broker ID.

        Raises:
            TimeoutError: No running broker became the leader.
            UnknownPartition: The partition does not exist.
        """
        require_name("topic", topic)

        async def check(client: Client) -> int | None:
            for state in await client.admin.describe_partitions([topic]):
                if state.partition == partition:
                    if state.leader not in self._running():
                        raise ConditionNotMet(
                            f"leader {state.leader}, ISR {state.isr}, running brokers {[*self._running()]}"
                        )
                    return state.leader
            return None

        leader = await self._wait(f"a leader of {topic}-{partition}", check, timeout)
        if leader is None:
            raise UnknownPartition(f"topic {topic!r} has no partition {partition!r}")
        return leader

    async def kill(self, broker_id: int) -> None:
        """Kill a broker with SIGKILL. Its data and ports remain available for `restart`.

        Args:
            broker_id: 1, 2 or 3.
        """
        await self._apply(LocalCluster.kill, broker_id)

    async def pause(self, broker_id: int) -> None:
        """Suspend a broker with SIGSTOP. Its connections stay open, but it does not respond.

        Args:
            broker_id: 1, 2 or 3.

        Raises:
            UsageError: The broker was killed.
        """
        await self._apply(LocalCluster.pause, broker_id)

    async def resume(self, broker_id: int) -> None:
        """Continue a paused broker. If a majority of brokers is then running, wait until they are in sync.

        Args:
            broker_id: 1, 2 or 3.

        Raises:
            UsageError: The broker was killed.
        """
        await self._apply(LocalCluster.resume, broker_id)
        await self._wait_until_rejoined()

    async def restart(self, broker_id: int) -> None:
        """Kill a broker if necessary and start it. If a majority of brokers then runs, wait until they are in sync.

        Args:
            broker_id: 1, 2 or 3.

        Raises:
            TimeoutError: A broker did not rejoin within a minute.
        """
        await self.kill(broker_id)
        await self._apply(LocalCluster.launch, broker_id)
        await self._wait_until_rejoined()

    async def _apply(self, action: Callable[[LocalCluster, int], Coroutine[Any, Any, None]], broker_id: int) -> None:
        if type(broker_id) is not int or broker_id not in _BROKER_IDS:
            raise UsageError(f"broker_id must be 1, 2 or 3, not {broker_id!r}")
        if self._cluster is None:
            raise UsageError("the test cluster is not running; use it inside its `with` or `async with` block")
        await asyncio.wrap_future(self._thread.submit(action(self._cluster, broker_id)))

    def _running(self) -> dict[int, str]:
        """The addresses of the brokers that are neither killed nor paused."""
        if self._cluster is None:
            return {}
        addresses = zip(_BROKER_IDS, self._cluster.bootstrap.split(","), strict=True)
        return {broker_id: address for broker_id, address in addresses if self._cluster.is_running(broker_id)}

    async def _wait_until_rejoined(self) -> None:
        running = self._running()
        if len(running) > len(_BROKER_IDS) // 2:
            check = functools.partial(_require_in_sync, set(running))
            for broker_id, address in running.items():  # a broker refuses requests until it has registered
                await self._wait(f"broker {broker_id} to join", check, _REJOIN_SECONDS, address)


async def _require_in_sync(brokers: set[int], client: Client) -> None:
    cluster = await client.admin.describe_cluster()
    if fenced := brokers - {broker.broker_id for broker in cluster.brokers if not broker.fenced}:
        raise ConditionNotMet(f"brokers {sorted(fenced)} are fenced")
    for state in await client.admin.describe_partitions():
        if state.leader is None and not brokers.issuperset(state.replicas):
            continue  # the election may need the broker that is still down
        if state.leader is None or brokers.intersection(state.replicas).difference(state.isr):
            raise ConditionNotMet(f"{state.topic}-{state.partition} has leader {state.leader} and ISR {state.isr}")


class FlyqCluster(Helpers):
    """Three empty broker processes for native and Kafka clients, which a test can kill, pause and restart.

    Use it with `with` or `async with`. Leaving the block kills the brokers and deletes their data.

    Args:
        settings: Settings for every broker, such as `{"kafka.num_partitions": 3}`. `FLYQ_*` variables are ignored.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """

    broker_ids = _BROKER_IDS
    aio: AsyncClusterHelpers

    leader = blocking(AsyncClusterHelpers.leader)
    kill = blocking(AsyncClusterHelpers.kill)
    pause = blocking(AsyncClusterHelpers.pause)
    resume = blocking(AsyncClusterHelpers.resume)
    restart = blocking(AsyncClusterHelpers.restart)

    def __init__(self, settings: Mapping[str, object] | None = None) -> None:
        self._environment = as_environment(broker_settings(settings))
        self._thread = LoopThread(self._serve)
        self._final_logs = ""
        self.aio = AsyncClusterHelpers(self._thread)

    def logs(self) -> str:
        """Return the last 100 log lines of each broker, also after the cluster has stopped."""
        cluster = self.aio._cluster
        return self._final_logs if cluster is None else cluster.log_tails(_LOG_LINES)

    @contextlib.asynccontextmanager
    async def _serve(self) -> AsyncIterator[None]:
        with temporary_directory("flyq-cluster-") as directory:
            cluster = self.aio._cluster = LocalCluster(directory, kafka=True, environment=self._environment)
            try:
                async with cluster:
                    await cluster.guard(self.aio._wait_until_rejoined())
                    self.bootstrap_servers, self.kafka_bootstrap_servers = cluster.bootstrap, cluster.kafka_bootstrap
                    self.registry_url = ",".join(f"http://{it}/registry" for it in cluster.bootstrap.split(","))
                    yield
                    cluster.check()
            except (FlyqError, TimeoutError) as error:
                error.add_note(cluster.log_tails())
                raise
            finally:
                self._final_logs = self.logs()
                self.aio._cluster = None
