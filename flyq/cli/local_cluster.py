"""A new cluster of broker processes on this machine, for as long as a command runs: started, killed, started again."""

from __future__ import annotations

import asyncio
import datetime
import os
import sys
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, TypeVar

from flyq.app.new_cluster import make_plan, write_cluster
from flyq.cli.demo.cluster import DemoCluster
from flyq.host.child import Child, last_lines
from flyq.host.clock import Clock, SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.host.ports import free_ports
from flyq.model.errors import FlyqError

T = TypeVar("T")

_WORDS = 15
"""Lines of each broker's log that are shown when something went wrong."""


class LocalCluster(DemoCluster):
    """`size` brokers (1, 3 or 5) in `folder`, which is empty. An async context manager: entered, all are started and
    know each other; left, all have ended. Their data is not taken care of: they are killed."""

    def __init__(self, folder: str, size: int = 3, *, clock: Clock | None = None) -> None:
        self._folder = folder
        clock = clock or SystemClock()
        ports = free_ports(3 * size)
        brokers = [
            f"{number}@127.0.0.1:{client}:{peer}:{raft}"
            for number, client, peer, raft in zip(range(1, size + 1), ports[::3], ports[1::3], ports[2::3], strict=True)
        ]
        plan = make_plan(brokers, security=False)
        now = datetime.datetime.fromtimestamp(clock.wall_ms() / 1000, datetime.UTC)
        write_cluster(OsFileSystem(), folder, plan, now)
        super().__init__(plan.bootstrap_servers, [broker.member.broker_id for broker in plan.brokers], clock=clock)
        self._running: dict[int, Child] = {}
        self._watchers: set[asyncio.Task[None]] = set()
        self._ended: asyncio.Future[FlyqError] | None = None

    async def __aenter__(self) -> LocalCluster:
        self._ended = asyncio.get_running_loop().create_future()
        try:
            await self.guard(self._start_all())
        except BaseException:
            await self._close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._close()

    async def _start_all(self) -> None:
        for broker_id in self.ids:
            await self.launch(broker_id)
        await self.connected()

    async def _close(self) -> None:
        """End every process that is left, whatever became of the others."""
        watchers, children = list(self._watchers), list(self._running.values())
        for watcher in watchers:
            watcher.cancel()
        self._running.clear()
        await asyncio.gather(*(child.kill() for child in children), *watchers, return_exceptions=True)
        await self.disconnect()

    # -- processes ------------------------------------------------------------------------------------------

    async def launch(self, broker_id: int) -> None:
        """Start the process. It is told all by its file: settings of the caller's shell are for other brokers."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("FLYQ_")}
        command = [sys.executable, "-m", "flyq", "serve", "-c", f"{self._folder}/{broker_id}/flyq.toml"]
        try:
            child = await Child.start(command, self._log(broker_id), environment)
        except OSError as error:
            raise FlyqError(f"broker {broker_id} could not be started: {error}") from error
        self._running[broker_id] = child
        watcher = asyncio.ensure_future(self._watch(broker_id, child))
        self._watchers.add(watcher)
        watcher.add_done_callback(self._watchers.discard)

    async def _watch(self, broker_id: int, child: Child) -> None:
        """Who ends without being told to ends everything."""
        code = await child.wait()
        if self._running.get(broker_id) is child and self._ended is not None and not self._ended.done():
            del self._running[broker_id]
            self._ended.set_result(FlyqError(f"broker {broker_id} ended by itself with exit code {code}"))

    async def kill(self, broker_id: int) -> None:
        """kill -9."""
        await self._running.pop(broker_id).kill()

    async def guard(self, work: Coroutine[Any, Any, T]) -> T:
        """Do `work`; raises `FlyqError` when a broker ends by itself meanwhile."""
        assert self._ended is not None
        task = asyncio.ensure_future(work)
        try:
            await asyncio.wait((task, self._ended), return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                raise self._ended.result()
            return task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def words(self) -> str:
        """The end of each broker's log."""
        parts = []
        for broker_id in self.ids:
            parts += [f"-- broker {broker_id}", *last_lines(self._log(broker_id), _WORDS)]
        return "\n".join(parts)

    def _log(self, broker_id: int) -> str:
        return f"{self._folder}/{broker_id}/broker.log"
