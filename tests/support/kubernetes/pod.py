"""Runs the containers of one pod in order, probes and restarts them, and reports the pod's status."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import docker

from tests.support.kubernetes.api import Object
from tests.support.kubernetes.container import RunningContainer
from tests.support.kubernetes.pod_inputs import MissingError, PodInputs
from tests.support.kubernetes.pod_spec import Container, Probe
from tests.support.kubernetes.volumes import PodVolumes

_TICK_SECONDS = 0.2
_VOLUME_UPDATE_SECONDS = 10
_MAX_BACKOFF_SECONDS = 10


class Exit(NamedTuple):
    container: str
    code: int
    log: str


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


class Prober:
    """The result of a periodic probe: None until it succeeds or reaches its failure threshold."""

    def __init__(self, container: RunningContainer, probe: Probe | None) -> None:
        self._container, self._probe, self._failures = container, probe, 0
        self._due = time.monotonic() + (probe.initial_delay_seconds if probe else 0)
        self._result = None if probe else True

    def poll(self) -> bool | None:
        if self._probe and time.monotonic() >= self._due:
            self._due = time.monotonic() + self._probe.period_seconds
            if self._container.responds(self._probe.http_get, self._probe.timeout_seconds):
                self._failures, self._result = 0, True
            else:
                self._failures += 1
                if self._failures >= self._probe.failure_threshold:
                    self._result = False
        return self._result


class Pod:
    """`run` takes the pod from its first container to its deletion. `spawn` runs a function in a new thread."""

    def __init__(
        self, inputs: PodInputs, engine: docker.APIClient, directory: Path, spawn: Callable[[Callable[[], None]], None]
    ) -> None:
        self.inputs = inputs
        self.exits: list[Exit] = []
        self.running: RunningContainer | None = None
        self.ready = False
        self.deleted = threading.Event()
        self.deleted_at = math.inf
        self._node_down = False
        self._grace_seconds = inputs.spec.termination_grace_period_seconds
        self._engine, self._spawn, self._directory = engine, spawn, directory / "pods" / inputs.uid
        self._volumes = PodVolumes(inputs, self._directory / "volumes", directory / "claims")
        self._path = f"namespaces/{inputs.namespace}/pods/{inputs.name}"
        self._phase, self._started, self._ready_changed = "Pending", _now(), _now()
        self._statuses = {
            spec.name: {"name": spec.name, "image": spec.image, "state": {"waiting": {"reason": "PodInitializing"}}}
            for spec in (*inputs.spec.init_containers, *inputs.spec.containers)
        }

    def delete(self, grace_seconds: int) -> None:
        if not self.deleted.is_set():
            self._grace_seconds, self.deleted_at = grace_seconds, time.monotonic()
            self.deleted.set()

    @contextlib.contextmanager
    def node_down(self) -> Iterator[None]:
        """Kill the container, and restart it only after the block."""
        self._node_down = True
        try:
            self._engine.kill(self.running.id)
            yield
        finally:
            self._node_down = False

    def run(self) -> None:
        self._directory.mkdir(parents=True)
        self._report()
        spec = self.inputs.spec
        succeeded = all(self._run_with_restarts(container) for container in (*spec.init_containers, *spec.containers))
        self._phase = "Succeeded" if succeeded else "Failed"
        self._report()
        self.deleted.wait()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.inputs.uid}}
        self.inputs.api.call("DELETE", self._path, options)

    def _run_with_restarts(self, spec: Container) -> bool:
        policy, restarts = self.inputs.spec.restart_policy, 0
        main = spec in self.inputs.spec.containers
        while not self.deleted.is_set():
            if self._node_down:
                self.deleted.wait(_TICK_SECONDS)
                continue
            try:
                self._volumes.mount()
                container = RunningContainer(self._engine, self.inputs, spec, self._volumes, self._directory)
            except MissingError as error:
                waiting = {"reason": "CreateContainerConfigError", "message": f"not found: {error}"}
                self._report(spec, state={"waiting": waiting})
                self.deleted.wait(1)
                continue
            self._phase = "Running" if main else "Pending"
            self._report(spec, state={"running": {"startedAt": _now()}}, restartCount=restarts)
            succeeded = self._run_once(spec, container, main) == 0
            if self.deleted.is_set() or policy == "Never" or (succeeded and not (main and policy == "Always")):
                return succeeded
            self.deleted.wait(min(2**restarts - 1, _MAX_BACKOFF_SECONDS))
            restarts += 1
        return False

    def _run_once(self, spec: Container, container: RunningContainer, main: bool) -> int:
        self.running = container
        self._spawn(container.wait)
        readiness, liveness = Prober(container, spec.readiness_probe), Prober(container, spec.liveness_probe)
        update_due = time.monotonic() + _VOLUME_UPDATE_SECONDS
        while not container.exited.wait(_TICK_SECONDS):
            if self.deleted.is_set() or liveness.poll() is False:
                shorter = not self.deleted.is_set() and spec.liveness_probe.termination_grace_period_seconds
                container.stop(shorter or self._grace_seconds)
                container.exited.wait()
            elif main:
                self._set_ready(spec, bool(readiness.poll()))
            if time.monotonic() >= update_due:
                update_due = time.monotonic() + _VOLUME_UPDATE_SECONDS
                with contextlib.suppress(MissingError):
                    self._volumes.mount()
        self.exits.append(Exit(spec.name, container.exit_code, container.log()))
        self.running = None
        container.remove()
        self._set_ready(spec, False)
        reason = "Error" if container.exit_code else "Completed"
        self._report(spec, state={"terminated": {"exitCode": container.exit_code, "reason": reason}})
        return container.exit_code

    def _set_ready(self, spec: Container, ready: bool) -> None:
        if ready != self.ready:
            self.ready, self._ready_changed = ready, _now()
            self._report(spec, ready=ready)

    def _report(self, changed: Container | None = None, **fields: object) -> None:
        if changed:
            self._statuses[changed.name] |= fields
        *init, main = self._statuses.values()
        ready = {"type": "Ready", "status": str(self.ready), "lastTransitionTime": self._ready_changed}
        initialized = {"type": "Initialized", "status": str("waiting" not in main["state"])}
        status: Object = {
            "phase": self._phase,
            "startTime": self._started,
            "podIP": self.inputs.address,
            "podIPs": [{"ip": self.inputs.address}],
            "conditions": [initialized, ready],
            "initContainerStatuses": init,
            "containerStatuses": [main],
        }
        self.inputs.api.call("PATCH", f"{self._path}/status", {"metadata": {"uid": self.inputs.uid}, "status": status})

    def log(self) -> str:
        """Return the output of all containers so far."""
        running, current = self.running, ""
        with contextlib.suppress(docker.errors.APIError):  # It has just ended.
            current = running.log() if running else ""
        return "".join(f"{run.log}--- {run.container} exited with {run.code}\n" for run in self.exits) + current

    def describe(self, lines: int) -> str:
        title = f"=== {self.inputs.name} at {self.inputs.address}: {self._phase}, ready: {self.ready}\n"
        return title + "".join(self.log().splitlines(keepends=True)[-lines:])
