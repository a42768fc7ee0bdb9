"""Runs the application in `clients` against a release, and checks what it has written and read."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection
from typing import NamedTuple

from tests.support.commands import environment
from tests.support.kubernetes import clients
from tests.support.kubernetes.cluster import Namespace

GROUPS = ("native group", "kafka group")


class BrokerState(NamedTuple):
    """The brokers at some time after `asked_at`. Those in `behind` are fenced or have a replica out of sync."""

    asked_at: float
    incarnations: dict[int, int]
    behind: set[int]


class Workload:
    """A context manager. `numbers` has the values that were acknowledged, or that a reader received, by key."""

    def __init__(self, namespace: Namespace, access: clients.Access, topic: str) -> None:
        self.numbers: dict[str, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
        self.states: list[BrokerState] = []
        self._namespace, self._arguments = namespace, (topic, json.dumps(access))
        self._events, self._errors = namespace.directory / f"{topic}.events", namespace.directory / f"{topic}.errors"
        self._position = 0
        self._flushed = False

    def __enter__(self) -> Workload:
        self._process = self._start("load")
        return self

    def __exit__(self, *_: object) -> None:
        with self._process:
            self._process.kill()

    def _start(self, mode: str) -> subprocess.Popen[str]:
        with self._events.open("a") as events, self._errors.open("a") as errors:
            command = (sys.executable, "-m", clients.__name__, mode, *self._arguments)
            return self._namespace.start(
                *command, env=environment(), stdin=subprocess.PIPE, stdout=events, stderr=errors
            )

    def _update(self) -> bool:
        assert not self._process.poll(), f"{self._errors.read_text()[-6000:]}\n{self._namespace.describe()}"
        for line in self._events.read_bytes()[self._position :].split(b"\n")[:-1]:
            self._position += len(line) + 1
            match json.loads(line):
                case ["flushed"]:
                    self._flushed = True
                case ["brokers", asked_at, incarnations, behind]:
                    self.states.append(BrokerState(asked_at, dict(incarnations), {*behind}))
                case [source, key, number]:
                    self.numbers[source][key].append(number)
        return True

    def _groups_have(self, wanted: dict[str, int]) -> bool:
        self._update()
        return all(number in self.numbers[group][key] for group in GROUPS for key, number in wanted.items())

    def progresses(self, *, down: Collection[int] = ()) -> None:
        """Wait until both groups have received a new record of every key, and all but `down` are in sync."""
        self._update()
        wanted = {key: len(self.numbers["acknowledged"][key]) + 1 for keys in clients.KEYS.values() for key in keys}
        self._namespace.until(lambda: self._groups_have(wanted), "both groups receive new records of every key")
        self._namespace.until(
            lambda: self._update() and self.states and self.states[-1].behind == {*down}, "all are in sync"
        )

    def verify(self) -> None:
        """Stop producing, and check that the topic holds every record exactly once, in order.

        A group may receive a record again after it has rejoined, but must not skip one.
        """
        self._process.stdin.close()
        self._namespace.until(lambda: self._update() and self._flushed, "every record is acknowledged")
        sent = {key: list(range(len(numbers))) for key, numbers in self.numbers["acknowledged"].items()}
        assert {key: sorted(numbers) for key, numbers in self.numbers["acknowledged"].items()} == sent
        last = {key: numbers[-1] for key, numbers in sent.items()}
        self._namespace.until(lambda: self._groups_have(last), "both groups receive the last records")
        for group in GROUPS:
            assert {key: [*dict.fromkeys(numbers)] for key, numbers in self.numbers[group].items()} == sent, group
        self.verify_topic()

    def verify_topic(self) -> None:
        """Check that both clients read exactly the acknowledged records."""
        sent = {key: sorted(numbers) for key, numbers in self.numbers["acknowledged"].items()}
        for reader in ("native reader", "kafka reader"):
            self.numbers[reader].clear()
        self.__exit__()
        self._process = self._start("read")
        self._namespace.until(lambda: self._process.poll() is not None, "the topic is read")
        self._update()
        assert self.numbers["native reader"] == sent
        assert self.numbers["kafka reader"] == sent
