"""The port for the kubelet's probes, on which pods also ask each other whether their volumes are empty.

It is separate from the client port, so that it responds before the broker starts and at the connection limit.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable

import aiohttp
from aiohttp import web

from flyq.app.kubernetes.pod import Pod, Release
from flyq.model.errors import ConfigError

_TIMEOUT = aiohttp.ClientTimeout(total=3)
_EMPTY, _CLUSTER = "empty", "cluster "


@contextlib.asynccontextmanager
async def serve_probes(pod: Pod, not_ready: Callable[[], str], cluster_id: Callable[[], str]) -> AsyncIterator[None]:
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
    url = f"http://{release.host_of(ordinal)}:{release.ports.probes}{_volume_path(Pod(release, ordinal))}"
    try:
        async with aiohttp.ClientSession(timeout=_TIMEOUT) as session:
            response = await session.get(url, allow_redirects=False)
            text = (await response.content.read(200)).decode(errors="replace")
    except (aiohttp.ClientError, OSError):
        return None
    if text == _EMPTY:
        return ""
    return (text.removeprefix(_CLUSTER) or None) if text.startswith(_CLUSTER) else None


def _volume_path(pod: Pod) -> str:
    """The path names the pod, because a cached DNS record can lead to another pod that has taken over the address."""
    return f"/volume/{pod.release.namespace}/{pod.name}"
