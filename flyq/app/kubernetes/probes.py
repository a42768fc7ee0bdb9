"""The port for the kubelet's probes, on which pods also ask each other about their volumes.

It is separate from the client port, so that it responds before the broker starts and at the connection limit.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TypeVar

import aiohttp
import msgspec
from aiohttp import web

from flyq.app.kubernetes.pod import Pod, Release
from flyq.app.kubernetes.restored import ReplicaReport, VoterReport
from flyq.model.errors import ConfigError
from flyq.model.limits import MAX_PARTITIONS_PER_CLUSTER

T = TypeVar("T")

_TIMEOUT = aiohttp.ClientTimeout(total=3)
_EMPTY, _CLUSTER = "empty", "cluster "
_MAX_REPORT_BYTES = 100 * MAX_PARTITIONS_PER_CLUSTER


@contextlib.asynccontextmanager
async def serve_probes(
    pod: Pod,
    not_ready: Callable[[], str],
    cluster_id: Callable[[], str],
    voter: Callable[[], Awaitable[VoterReport | None]],
    replicas: Callable[[], ReplicaReport | None],
) -> AsyncIterator[None]:
    """Serve `/livez`, `/readyz` and `/volume/NAMESPACE/POD`. Raises `ConfigError` if the port cannot be opened.

    `/livez` shows only that the event loop runs: a restart would not shorten a recovery or restore a quorum, and the
    process exits by itself after a fatal error.
    """

    async def respond(request: web.BaseRequest) -> web.Response:
        match request.path:
            case "/livez":
                return web.Response(text="alive")
            case "/readyz":
                reason = not_ready()
                return web.Response(text=reason or "ready", status=503 if reason else 200)
            case path if path == _volume_path(pod):
                return web.Response(text=_CLUSTER + cluster_id() if cluster_id() else _EMPTY)
            case path if path == f"{_volume_path(pod)}/voter":
                return web.Response(body=msgspec.json.encode(await voter()))
            case path if path == f"{_volume_path(pod)}/replicas":
                return web.Response(body=msgspec.json.encode(replicas()))
        return web.Response(status=404)

    runner = web.ServerRunner(web.Server(respond, access_log=None, keepalive_timeout=5), shutdown_timeout=1)
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, pod.bind, pod.release.ports.probes).start()
        except OSError as error:
            raise ConfigError(f"cannot listen for probes: {error.strerror or error}") from None
        yield
    finally:
        await runner.cleanup()


async def ask_volume(release: Release, ordinal: int) -> str | None:
    """Return the cluster id on another pod's volume, "" if the volume is empty, or None without a valid response."""
    _, content = await _get(release, ordinal, "")
    text = content[:200].decode(errors="replace")
    if text == _EMPTY:
        return ""
    return (text.removeprefix(_CLUSTER) or None) if text.startswith(_CLUSTER) else None


async def ask_voter(release: Release, ordinal: int) -> VoterReport | None:
    """Return another voter's report, or None if it gives none."""
    _, content = await _get(release, ordinal, "/voter")
    return _decode(content, VoterReport)


async def ask_replicas(release: Release, ordinal: int) -> ReplicaReport | None:
    """Return the report of a pod's broker, or None if it gives none."""
    _, content = await _get(release, ordinal, "/replicas")
    return _decode(content, ReplicaReport)


def _decode(content: bytes, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(content, type=kind)
    except (msgspec.DecodeError, RecursionError):
        return None


async def _get(release: Release, ordinal: int, suffix: str) -> tuple[int, bytes]:
    """Return the response's status and content. The status is 0 without a response."""
    url = f"http://{release.host_of(ordinal)}:{release.ports.probes}{_volume_path(Pod(release, ordinal))}{suffix}"
    try:
        async with aiohttp.ClientSession(timeout=_TIMEOUT) as session:
            response = await session.get(url, allow_redirects=False)
            size = min(response.content_length or 0, _MAX_REPORT_BYTES)
            return response.status, await response.content.readexactly(size)
    except (aiohttp.ClientError, OSError, EOFError):
        return 0, b""


def _volume_path(pod: Pod) -> str:
    """The path names the pod, because a cached DNS record can lead to another pod that has taken over the address."""
    return f"/volume/{pod.release.namespace}/{pod.name}"
